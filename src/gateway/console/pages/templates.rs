//! The templates, which are compiled into the binary.
//!
//! Every printed value is escaped for HTML, and characters that are invisible or reorder text are shown like `\x1b`.
//! No template marks a value as safe. A variable that is not defined is an error.

use super::{chart, format};
use axum::{
    http::StatusCode,
    response::{Html, IntoResponse as _, Response},
};
use highwater_protocol::types::{display::escape_for_terminal, text::needs_escape};
use minijinja::{Environment, UndefinedBehavior, Value, escape_formatter};
use std::sync::LazyLock;

macro_rules! sources {
    ($($name:literal)*) => {
        &[$((concat!($name, ".html"), include_str!(concat!("templates/", $name, ".html")))),*]
    };
}

const SOURCES: &[(&str, &str)] = sources! {
    "base" "layout" "ui" "cluster" "charts" "records" "login" "rejected" "error" "confirm"
    "overview" "topology" "topics" "new_topic" "topic" "settings" "messages" "message"
    "groups" "group" "queues" "queue" "dead_letters" "mirrors" "clients" "quotas" "users" "acls"
};

static TEMPLATES: LazyLock<Environment<'static>> = LazyLock::new(environment);

fn environment() -> Environment<'static> {
    let mut templates = Environment::new();
    templates.set_loader(|name| Ok(SOURCES.iter().find(|source| source.0 == name).map(|source| source.1.to_owned())));
    templates.set_undefined_behavior(UndefinedBehavior::Strict);
    templates.set_formatter(|output, state, value| match value.as_str() {
        Some(text) if !value.is_safe() && text.contains(needs_escape) => {
            escape_formatter(output, state, &Value::from(escape_for_terminal(text.as_bytes())))
        }
        _ if value.is_none() => Ok(()),
        _ => escape_formatter(output, state, value),
    });
    templates.add_function("plot", chart::plot);
    format::add_filters(&mut templates);
    templates
}

pub(super) fn render(name: &str, status: StatusCode, variables: Value) -> Response {
    match TEMPLATES.get_template(name).and_then(|template| template.render(variables)) {
        Ok(html) => (status, Html(html)).into_response(),
        Err(error) => {
            tracing::error!(template = name, error = format!("{error:#}"), "cannot render a page of the console");
            let message = "The page cannot be rendered. This is a bug; the log has the details.";
            (StatusCode::INTERNAL_SERVER_ERROR, message).into_response()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use minijinja::context;

    #[test]
    fn all_templates_compile_and_none_turns_escaping_off() {
        for (name, source) in SOURCES {
            TEMPLATES.get_template(name).unwrap();
            assert!(!source.replace(' ', "").contains("|safe") && !source.contains("autoescape"), "{name}");
        }
    }

    #[test]
    fn markup_and_invisible_characters_are_printed_as_text() {
        let page = TEMPLATES.render_named_str("a.html", "{{ text }}", context! { text => "<b>\u{202e}\0" });
        assert_eq!(page.unwrap(), r"&lt;b&gt;\u{202e}\x00");
    }
}
