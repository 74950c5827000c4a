//! The namespace of a simulated disk: its files and directories, and changes to them.

use std::collections::{BTreeMap, BTreeSet};

/// A change to the names of files and directories.
#[derive(Clone, Debug)]
pub enum NameChange {
    /// Links a path to an inode.
    Link(String, u64),
    /// Removes a file's name.
    Unlink(String),
    /// Renames a file from the first path to the second.
    Rename(String, String),
    /// Creates a directory.
    MakeFolder(String),
    /// Removes a directory with its content.
    RemoveFolder(String),
}

impl NameChange {
    /// Whether a sync of the directory `path` makes this change durable.
    pub fn is_in(&self, path: &str) -> bool {
        self.directories().contains(&path)
    }

    /// Returns the directories of the old and of the new name.
    pub(super) fn directories(&self) -> [&str; 2] {
        match self {
            Self::Link(name, _) | Self::Unlink(name) | Self::MakeFolder(name) | Self::RemoveFolder(name) => {
                [parent_directory(name); 2]
            }
            Self::Rename(from, to) => [parent_directory(from), parent_directory(to)],
        }
    }
}

/// The namespace of files and directories. The root always exists.
#[derive(Clone, Debug, Default)]
pub struct Names {
    /// Inode of each file, by path.
    pub files: BTreeMap<String, u64>,
    pub(super) directories: BTreeSet<String>,
}

impl Names {
    /// Creates a namespace of these files and the directories that contain them.
    pub fn of(files: BTreeMap<String, u64>) -> Self {
        let directories = files.keys().flat_map(|path| ancestors(parent_directory(path))).map(String::from).collect();
        Self { files, directories }
    }

    /// Applies a change to the namespace.
    pub fn apply(&mut self, change: &NameChange) {
        match change {
            NameChange::Link(path, inode) => {
                self.files.insert(path.clone(), *inode);
            }
            NameChange::Unlink(path) => {
                self.files.remove(path);
            }
            NameChange::Rename(from, to) => {
                if let Some(inode) = self.files.remove(from) {
                    self.files.insert(to.clone(), inode);
                }
            }
            NameChange::MakeFolder(path) => {
                self.directories.insert(path.clone());
            }
            NameChange::RemoveFolder(path) => {
                self.files.retain(|name, _| !is_descendant(name, path));
                self.directories.retain(|name| name != path && !is_descendant(name, path));
            }
        }
    }

    /// Removes files and directories whose parent directory does not exist.
    pub fn forget_unreachable(&mut self) {
        let mut reachable = BTreeSet::new();
        // The set is sorted, so a directory comes before its contents.
        for path in std::mem::take(&mut self.directories) {
            if parent_directory(&path).is_empty() || reachable.contains(parent_directory(&path)) {
                reachable.insert(path);
            }
        }
        self.files.retain(|path, _| parent_directory(path).is_empty() || reachable.contains(parent_directory(path)));
        self.directories = reachable;
    }

    pub(super) fn has_directory(&self, path: &str) -> bool {
        path.is_empty() || self.directories.contains(path)
    }
}

/// Returns the directory that contains a file or directory.
pub(super) fn parent_directory(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

/// Iterates over the directory `path` and its ancestors, innermost first, without the root.
pub(super) fn ancestors(path: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(path), |&directory| Some(parent_directory(directory)))
        .take_while(|directory| !directory.is_empty())
}

/// Whether `name` is inside the directory `path`, at any depth.
pub(super) fn is_descendant(name: &str, path: &str) -> bool {
    name.strip_prefix(path).is_some_and(|rest| rest.starts_with('/'))
}
