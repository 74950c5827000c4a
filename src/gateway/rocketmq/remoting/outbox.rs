//! The frames that wait to be written to a connection.

#[derive(Clone)]
pub(super) struct Outbox;

impl Outbox {
    pub(super) fn try_push(&self, _: super::Command) -> bool {
        false
    }
}
