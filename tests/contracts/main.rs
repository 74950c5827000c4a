//! What users and stored data rely on: the released API, the formats, the texts of errors, the command line and the
//! manual. Also the rules of the architecture.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod advice;
#[cfg(all(feature = "actix", feature = "testing"))]
mod api_programs;
mod chaos_usage;
mod conversions;
mod frozen_enums;
mod generate;
#[cfg(feature = "testing")]
mod golden;
mod guides;
mod reference;
mod released;
mod tidy;
