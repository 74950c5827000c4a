//! The HTML pages.

use super::Error;
use axum::{
    Router,
    response::{IntoResponse as _, Redirect, Response},
    routing::get,
};

pub(super) fn routes() -> Router {
    Router::new().route("/", get(async || Redirect::to("/api/v1/cluster")))
}

pub(super) fn assets() -> Router {
    Router::new()
}

pub(super) fn login_page(_next: &str, error: Option<&Error>) -> Response {
    error.map_or_else(|| "log in with a POST of user and password".into_response(), error_page)
}

pub(super) fn error_page(error: &Error) -> Response {
    format!("{}; {}\n", error.message, error.advice).into_response()
}
