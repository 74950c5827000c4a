//! The inputs and the views of the [operations](super::operations). The JSON API and the pages share them, and the
//! OpenAPI description is generated from them, with their doc comments.
//!
//! Times are milliseconds since 1970. A view never omits a field: an absent value is null.

mod access;
mod activity;
mod cluster;
mod dev;
mod groups;
mod mirrors;
mod queues;
mod records;
mod topics;

pub(crate) use {access::*, activity::*, cluster::*, dev::*, groups::*, mirrors::*, queues::*, records::*, topics::*};

use super::schema::{inputs, views};

inputs! {
    /// The input of an operation that needs none.
    struct Nothing {}

    /// Selects a page of a list.
    struct ListQuery {
        /// Lists only the items whose names contain this text, in any case.
        search: Option<String>,
        /// The number of the page, from 1.
        page: Option<u32>,
        /// Items on a page: 50 by default, at most 500.
        per_page: Option<u32>,
    }
}

views! {
    /// The result of an operation that returns nothing else.
    struct Done {}

    /// The place of a page in its list.
    struct Paging {
        /// The number of this page, from 1.
        page: u32,
        /// The number of pages; at least 1.
        pages: u32,
        /// Items on a full page.
        per_page: u32,
        /// Items that match, on all pages.
        total: u64,
    }

    /// The number of records that an operation has affected.
    struct Affected {
        /// The number of records.
        records: u64,
        /// Why other records were left alone.
        skipped: Vec<String>,
    }
}
