//! Where a node's config comes from. Programs use it as `highwater::node::Source`; its conversions must be in the crate
//! of [`Config`].

use super::Config;
use highwater_protocol::{Result, limits};
use std::path::{Path, PathBuf};

/// What `Node::open` opens. It is created from a [`Config`] or a path.
#[derive(Debug)]
pub struct Source(SourceKind);

#[derive(Debug)]
enum SourceKind {
    Config(Box<Config>),
    Path(PathBuf),
}

impl From<Config> for Source {
    fn from(config: Config) -> Self {
        Self(SourceKind::Config(Box::new(config)))
    }
}

impl<P: AsRef<Path>> From<P> for Source {
    fn from(path: P) -> Self {
        Self(SourceKind::Path(path.as_ref().to_owned()))
    }
}

impl Source {
    #[doc(hidden)]
    pub fn into_config(self) -> Result<Config> {
        match self.0 {
            SourceKind::Config(config) => Ok(*config),
            // A config file whose name is mistyped must not become a new, empty cluster.
            SourceKind::Path(path) if path.is_file() || path.extension().is_some_and(|it| it == "toml") => {
                Ok(Config::load(&path)?)
            }
            SourceKind::Path(path) => {
                let mut config = Config::default();
                config.node.data_dir = path;
                config.log.wal_file_bytes = limits::WAL_FILE_BYTES_DEV;
                Ok(config)
            }
        }
    }
}
