//! Tests of the error type, and of what the public types promise to generic code.

use crate::{
    Error, ErrorKind, Failure, TopicName,
    api::ErrorCode,
    api::{Code, Refused},
    client::{self, AdminError, ConsumeError, LookupError, ProduceError, RequestError, SendError, WorkError},
};
use std::{error::Error as StdError, fmt, time::Duration};

const ORDERS: TopicName = TopicName::from_static("orders");

#[test]
fn every_released_error_converts() {
    fn converts<E: Into<Error>>() {}

    converts::<client::ConnectError>();
    converts::<client::RequestError>();
    converts::<client::LookupError>();
    converts::<client::SendError>();
    converts::<client::ProduceError>();
    converts::<client::producer::FlushError>();
    converts::<client::ConsumeError>();
    converts::<client::AdminError>();
    converts::<client::WorkError>();
    converts::<client::Failure>();
    converts::<client::BackupError>();
    converts::<client::ReplayError>();
    converts::<client::Refused>();
    converts::<crate::types::NameError>();
    converts::<crate::filter::FilterError>();
    converts::<crate::batch::BatchError>();
    converts::<crate::batch::BuildError>();
    converts::<crate::batch::RecordsError>();
    converts::<crate::tls::TlsError>();
    converts::<crate::wire::StreamClosed>();
    converts::<crate::config::Problems>();
    converts::<crate::node::NodeError>();
    converts::<crate::embed::PublishError>();
    converts::<std::io::Error>();
}

#[test]
fn public_types_are_debug_send_and_sync() {
    fn shareable<T: fmt::Debug + Send + Sync + 'static>() {}
    fn cloneable<T: Clone + fmt::Debug + Send + Sync + 'static>() {}

    cloneable::<(Error, ErrorKind, crate::TraceContext, client::Builder, client::Ensured, client::DeadLetter)>();
    cloneable::<(crate::Client, crate::Producer, crate::Admin, crate::Receipt, client::RecordExplanation)>();
    shareable::<(client::producer::Builder, client::DeadLetters, client::Jobs, client::Replay, crate::Worker)>();
    shareable::<(client::topic_files::TopicsFile, client::topic_files::Plan, client::topic_files::Export)>();
}

/// Compiles only if the futures can be passed to `tokio::spawn`.
#[allow(dead_code, reason = "the compiler is the test")]
fn futures_are_send(client: crate::Client, record: crate::Record, file: client::topic_files::TopicsFile) {
    drop(tokio::spawn(async move {
        let admin = client.admin();
        let group = crate::GroupName::from_static("workers");
        crate::connect("localhost").await?;
        crate::Client::from_env().await?;
        client.publish(record).await?;
        admin.ensure_topic(crate::NewTopic::new(ORDERS)).await?;
        admin.dead_letters(&ORDERS, &group).await?.replay().await?;
        admin.dead_letters(&ORDERS, &group).await?.purge().await?;
        admin.explain_record(&ORDERS, 0, 0).await?;
        admin.export_topics().await?;
        admin.apply_topics(&admin.plan_topics(&file).await?).await?;
        client.shutdown().await
    }));
}

#[test]
fn missing_topic_has_one_kind_and_code_whichever_error_reports_it() {
    let lookup = LookupError::UnknownTopic { topic: ORDERS };
    let request = RequestError::Refused { refused: Refused::new(Code::UnknownTopic, "topic orders does not exist") };
    let errors: [Error; 7] = [
        lookup.clone().into(),
        SendError::from(lookup.clone()).into(),
        ConsumeError::from(lookup.clone()).into(),
        WorkError::from(lookup.clone()).into(),
        AdminError::from(lookup).into(),
        AdminError::from(request.clone()).into(),
        request.into(),
    ];

    for error in errors {
        assert_eq!((error.kind(), error.code()), (ErrorKind::NotFound, Some(ErrorCode::UNKNOWN_TOPIC)), "{error:#?}");
        assert_eq!((error.maybe_done(), error.retry_after()), (false, None));
        assert_eq!(error.to_string(), "topic orders does not exist");
    }
}

#[test]
fn record_that_may_be_stored_is_maybe_done_and_not_to_be_retried() {
    let timed_out = |maybe_appended| {
        let (waited, last) = (Duration::ZERO, String::new());
        Error::from(ProduceError::TimedOut { topic: ORDERS, partition: 0, waited, sends: 1, last, maybe_appended })
    };
    assert_eq!((timed_out(true).maybe_done(), timed_out(true).retry_after()), (true, None));
    assert_eq!((timed_out(false).maybe_done(), timed_out(false).retry_after()), (false, Some(Duration::from_secs(1))));
    assert!(matches!(timed_out(true).downcast_ref(), Some(ProduceError::TimedOut { sends: 1, .. })));
}

#[test]
fn code_of_a_later_release_has_the_kind_of_its_class() {
    let error = Error::from(Refused::with_error_code(15_999.into(), "over quota"));
    assert_eq!((error.kind(), error.code()), (ErrorKind::Overloaded, Some(15_999.into())));
    assert!(error.retry_after().is_some());
}

#[test]
fn error_prints_each_cause_once_in_main_in_a_failure_in_anyhow_and_in_a_box() {
    fn propagate<E: From<Error>>(error: &Error) -> E {
        error.clone().into()
    }

    let converted = Error::from(LookupError::UnknownTopic { topic: ORDERS });
    assert_eq!(
        format!("{converted:?}"),
        "topic orders does not exist\nhint: create it with `highwater topic create orders`, or check its name and your permissions"
    );

    let caused = Error::new(ErrorKind::Handler, "billing failed").with_source(converted.clone());
    assert_eq!(caused.to_string(), "billing failed");
    assert_eq!(caused.source().unwrap().to_string(), converted.to_string());

    for (error, text) in
        [(converted, "topic orders does not exist"), (caused, "billing failed: topic orders does not exist")]
    {
        assert_eq!(format!("{error:#}"), text);
        assert_eq!(propagate::<Failure>(&error).to_string(), text);
        assert_eq!(format!("{:#}", propagate::<anyhow::Error>(&error)), text);
        assert!(format!("{:?}", propagate::<Box<dyn StdError>>(&error)).starts_with(text));
    }
}
