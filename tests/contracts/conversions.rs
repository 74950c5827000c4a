//! Released conversions into types of the standard library. Rustdoc omits them from the pages of re-exported types, so
//! the snapshot in `tests/api` cannot list them.

use highwater::{GroupName, TopicName, config, types, types::security};

const fn converts_into_string<T>()
where
    String: From<T>,
{
}

const _: () = {
    converts_into_string::<GroupName>();
    converts_into_string::<TopicName>();
    converts_into_string::<config::Address>();
    converts_into_string::<types::MemberId>();
    converts_into_string::<types::TransactionalId>();
    converts_into_string::<security::AccessKeyId>();
    converts_into_string::<security::Host>();
    converts_into_string::<security::Principal>();
    converts_into_string::<security::UserName>();
};
