//! Old names of methods and variants, and auto traits, for programs written against earlier releases.
//!
//! Rust requires them in the crate of their type. All other aliases are in the `highwater` crate.

use crate::{ConsumeError, TokioHost};
use std::panic::RefUnwindSafe;

impl ConsumeError {
    #[doc(hidden)]
    pub fn goes_on(&self) -> bool {
        self.is_transient()
    }
}

// Released as unwind safe, which a `parking_lot` lock does not imply.
impl RefUnwindSafe for TokioHost {}
