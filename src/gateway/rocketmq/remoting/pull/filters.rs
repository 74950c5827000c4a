//! The parsed filters of a connection's pulls. A small pull can refer to a long filter of a heartbeat, so the pulls of
//! all queues share one copy of it, which counts against the control pool.

use super::Expression;
use crate::rocketmq::{Error, ErrorKind, filter};
use highwater_broker::runtime::{BytePermit, BytePool};
use highwater_protocol::filter::Filter;
use std::{cell::RefCell, rc::Rc};

/// Length in bytes up to which each pull parses its filter itself.
const SHORT_BYTES_MAX: usize = 256;
/// Estimate of the memory of a parsed filter, as a multiple of its length.
const MEMORY_PER_BYTE: u64 = 8;

#[derive(Default)]
pub(super) struct Filters(RefCell<Vec<Rc<SharedFilter>>>);

/// A long filter. A pull holds it for as long as it uses the parsed form.
pub(super) struct SharedFilter {
    kind: String,
    text: String,
    parsed: Option<Filter>,
    _permit: BytePermit,
}

impl Filters {
    /// Parses an expression, unless it is long and another pull has done so.
    pub(super) fn parse(
        &self,
        Expression { kind, text }: Expression<'_>,
        pool: &BytePool,
    ) -> Result<(Option<Filter>, Option<Rc<SharedFilter>>), Error> {
        if text.len() <= SHORT_BYTES_MAX {
            return Ok((filter::parse(kind, text)?, None));
        }

        let mut filters = self.0.borrow_mut();
        if let Some(shared) = filters.iter().find(|shared| shared.kind == kind && shared.text == text) {
            return Ok((shared.parsed.clone(), Some(shared.clone())));
        }

        let parsed = filter::parse(kind, text)?;
        let permit = pool.try_acquire(text.len() as u64 * MEMORY_PER_BYTE).map_err(|full| {
            Error::new(ErrorKind::Overloaded, format!("{full}; retry later, or use fewer long filters"))
        })?;
        let shared = Rc::new(SharedFilter { kind: kind.into(), text: text.into(), parsed, _permit: permit });
        filters.push(shared.clone());
        Ok((shared.parsed.clone(), Some(shared)))
    }

    pub(super) fn forget_unused(&self) {
        self.0.borrow_mut().retain(|shared| Rc::strong_count(shared) > 1);
    }
}
