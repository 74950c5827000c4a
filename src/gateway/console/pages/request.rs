//! A request for a page: its visitor, its parameters and its submitted form.

use super::{error_page, templates::render};
use crate::console::{Error, Visit};
use axum::{
    Extension, Form, RequestPartsExt as _,
    extract::{FromRequest, Path, Query, Request},
    http::{Method, StatusCode, Uri},
    response::Response,
};
use minijinja::{Value, context, value::Serde};
use std::collections::BTreeMap;

type Fields = BTreeMap<String, String>;

/// The query parameter that reports the last action: its name and some numbers, separated by dots. It carries no text,
/// so that a link cannot put words into the console's notices.
pub(super) const NOTICE: &str = "done";

pub(super) struct PageRequest {
    pub(super) visit: Visit,
    pub(super) method: Method,
    uri: Uri,
    /// The variable segments of the path.
    segments: Fields,
    query: Fields,
    notice: String,
    form: Fields,
}

impl PageRequest {
    async fn read(request: Request) -> Result<Self, Error> {
        let malformed = |problem: String| Error::invalid(problem, "go back, reload the page and try again");
        let (mut parts, body) = request.into_parts();
        let visit = parts.extract::<Extension<Visit>>().await.map_err(|error| malformed(error.body_text()))?.0;
        let segments = parts.extract::<Path<Fields>>().await.map_err(|error| malformed(error.body_text()))?.0;
        let mut query = Query::<Fields>::try_from_uri(&parts.uri).map_err(|error| malformed(error.body_text()))?.0;
        let notice = query.remove(NOTICE).unwrap_or_default();
        query.retain(|_, value| !value.is_empty());

        let method = parts.method.clone();
        let uri = parts.uri.clone();
        let mut form = Fields::new();
        if method == Method::POST {
            let submitted = Form::<Fields>::from_request(Request::from_parts(parts, body), &()).await;
            form = submitted.map_err(|error| malformed(error.body_text()))?.0;
            // Browsers submit each line break as CRLF.
            form.values_mut().for_each(|value| *value = value.replace("\r\n", "\n"));
        }
        Ok(Self { visit, method, uri, segments, query, notice, form })
    }

    /// Returns the parameters of the path and the query. Those of the path take precedence.
    pub(super) fn parameters(&self) -> Fields {
        self.query.clone().into_iter().chain(self.segments.clone()).collect()
    }

    pub(super) fn parameter(&self, name: &str) -> Option<&str> {
        self.query.get(name).map(String::as_str)
    }

    /// Returns the fields of the submitted form.
    pub(super) fn fields(&self) -> Fields {
        self.form.clone()
    }

    /// Returns a field of the submitted form; empty if it is missing.
    pub(super) fn field(&self, name: &str) -> &str {
        self.form.get(name).map_or("", String::as_str)
    }

    /// Returns the page's own address without a notice, ending in `?` or `&`.
    pub(super) fn address(&self) -> String {
        let pairs = self.uri.query().unwrap_or_default().split('&');
        let kept = pairs.filter(|pair| !pair.is_empty() && pair.split('=').next() != Some(NOTICE));
        kept.fold(format!("{}?", self.uri.path()), |address, pair| address + pair + "&")
    }

    /// Renders a template with `variables`, and with what the layout shows of the request and of an `error`.
    pub(super) fn render(&self, template: &str, variables: Value, error: Option<&Error>) -> Response {
        let mut notice = self.notice.split('.');
        let done = notice.next();
        let numbers: Vec<u64> = notice.filter_map(|number| number.parse().ok()).collect();
        let request = context! {
            path => self.uri.path(),
            segments => Serde(&self.segments),
            query => Serde(&self.query),
            form => Serde(&self.form),
            done => done,
            numbers => numbers,
            csrf => self.visit.csrf_token.as_str(),
            user => self.visit.user.as_deref(),
            is_dev => self.visit.is_dev,
            cluster => self.visit.cluster_name.as_str(),
            node => self.visit.node,
        };
        let status = error.map_or(StatusCode::OK, |error| error.status);
        render(template, status, context! { request, error => Serde(error), status => status.as_u16(), ..variables })
    }
}

impl FromRequest<()> for PageRequest {
    type Rejection = Response;

    async fn from_request(request: Request, _: &()) -> Result<Self, Response> {
        Self::read(request).await.map_err(|error| error_page(&error))
    }
}
