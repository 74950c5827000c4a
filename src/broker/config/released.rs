//! Old names of methods, for programs written against earlier releases.
//!
//! Rust requires them in the crate of their type. All other aliases are in the `highwater` crate.

use super::{Config, Listeners};

impl Config {
    #[doc(hidden)]
    pub fn names_its_node(text: &str) -> bool {
        Self::sets_node_id(text)
    }

    #[doc(hidden)]
    pub fn remarks(&self) -> Vec<String> {
        self.warnings()
    }
}

impl Listeners {
    #[doc(hidden)]
    pub fn of_a_file() -> Self {
        Self::file_defaults()
    }
}
