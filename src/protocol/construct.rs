//! Struct literals for `#[non_exhaustive]` types, which Rust allows only in the crate that defines them.

/// Builds a value from a struct literal: `construct!(Type { field, other: value })`. The other fields come from the
/// base, if the literal ends with `..base`, or else from `Default`.
#[macro_export]
macro_rules! construct {
    (@value $field:ident) => { $field };
    (@value $field:ident $value:expr) => { $value };
    ($type:ty { $($field:ident $(: $value:expr)?,)* ..$base:expr }) => {{
        let mut built: $type = $base;
        $(built.$field = $crate::construct!(@value $field $($value)?);)*
        built
    }};
    ($type:ty { $($field:ident $(: $value:expr)?),* $(,)? }) => {
        $crate::construct!($type { $($field $(: $value)?,)* ..<$type>::default() })
    };
}
