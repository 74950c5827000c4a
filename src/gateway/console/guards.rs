//! What every request must pass, and every response carries, so that other web sites cannot use a visitor's browser
//! against the console.

use super::{
    BODY_BYTES_MAX, Console, HANDLER_TIMEOUT, LIVE_UPDATE_TIMEOUT, UNSENT_BYTES_MAX,
    error::{Error, Result},
    schema::shorten,
};
use axum::{
    body::{Body, Bytes, HttpBody},
    extract::{Request, State},
    http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header, uri::Authority},
    middleware::Next,
    response::Response,
};
use futures_util::{StreamExt as _, stream};
use std::{net::IpAddr, sync::Arc};
use tokio::sync::Semaphore;

/// A larger response counts against [`UNSENT_BYTES_MAX`], and is sent in pieces of this size.
const PIECE_BYTES: usize = 256 << 10;

const SECURITY_HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    // With `no-referrer`, browsers would post forms with `Origin: null`.
    ("referrer-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];

fn announced_bytes(headers: &HeaderMap) -> Option<usize> {
    header_text(headers, "content-length")?.parse().ok()
}

/// Checks a request's host and origin, bounds its time, and adds the security headers to its response.
pub(super) async fn protect(State(console): State<Arc<Console>>, request: Request, next: Next) -> Response {
    let uri = request.uri().clone();
    let is_change = !request.method().is_safe();
    let checked = check_host(&console.hosts, request.headers()).and_then(|()| check_origin(&request));
    let timeout = if is_live_update(request.headers()) { LIVE_UPDATE_TIMEOUT } else { HANDLER_TIMEOUT };
    let body_bytes = announced_bytes(request.headers()).unwrap_or(0).min(BODY_BYTES_MAX);
    let timeout = timeout + highwater_protocol::wire::pace::transfer_time_max(body_bytes);
    let result = match checked {
        Ok(()) => tokio::time::timeout(timeout, next.run(request)).await.map_err(|_| {
            let message = format!("the request did not finish within {} s", timeout.as_secs());
            let advice = match is_change {
                true => "check the cluster's health; the change may have taken effect, in whole or in part",
                false => "check the cluster's health",
            };
            Error::new(StatusCode::GATEWAY_TIMEOUT, "timed_out", message, advice)
        }),
        Err(error) => Err(error),
    };

    let result = result.and_then(|response| reserve_memory(&console.unsent_bytes, response));
    let mut response = result.unwrap_or_else(|error| error.respond(uri.path()));
    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    if response.status() == StatusCode::TOO_MANY_REQUESTS {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

/// Holds the bytes of a large response in `budget` until it is sent, or its connection closes.
fn reserve_memory(budget: &Arc<Semaphore>, response: Response) -> Result<Response> {
    let size = HttpBody::size_hint(response.body()).lower();
    if size <= PIECE_BYTES as u64 {
        return Ok(response);
    }

    let bytes = u32::try_from(size).unwrap_or(u32::MAX).min(UNSENT_BYTES_MAX);
    let Ok(permit) = budget.clone().try_acquire_many_owned(bytes) else {
        let message = "too many large responses are being sent";
        return Err(Error::new(StatusCode::TOO_MANY_REQUESTS, "overloaded", message, "retry later, or request less"));
    };

    // The HTTP library would copy a single piece into its own buffer at once.
    let split = |data: std::result::Result<Bytes, axum::Error>| {
        let data = data.unwrap_or_default();
        let starts = (0..data.len()).step_by(PIECE_BYTES);
        stream::iter(starts.map(move |start| data.slice(start..data.len().min(start + PIECE_BYTES))))
    };
    let (mut parts, body) = response.into_parts();
    parts.headers.insert(header::CONTENT_LENGTH, HeaderValue::from(size));
    let pieces = body.into_data_stream().flat_map(split).map(move |piece| {
        let _held = &permit;
        Ok::<Bytes, axum::Error>(piece)
    });
    Ok(Response::from_parts(parts, Body::from_stream(pieces)))
}

/// Returns the value of a header; a value that is not ASCII is empty.
pub(super) fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

/// Whether a page's script has sent the request, rather than its user.
pub(super) fn is_live_update(headers: &HeaderMap) -> bool {
    headers.contains_key("x-live")
}

/// Rejects the names of other sites, which their owners could resolve to this address (DNS rebinding).
fn check_host(hosts: &[String], headers: &HeaderMap) -> Result<()> {
    let text = header_text(headers, "host").unwrap_or_default();
    let is_allowed = text.parse::<Authority>().is_ok_and(|authority| {
        let host = authority.host();
        host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || host.eq_ignore_ascii_case("localhost")
            || hosts.iter().any(|allowed| allowed.eq_ignore_ascii_case(host))
    });
    if is_allowed {
        return Ok(());
    }

    let message = format!("the console is not served under the name {:?}", shorten(text));
    let advice = "use its IP address, or add the name to console_hosts in the listener's config";
    Err(Error::new(StatusCode::MISDIRECTED_REQUEST, "unknown_host", message, advice))
}

/// Lets other sites link to a page, and do nothing else.
fn check_origin(request: &Request) -> Result<()> {
    let header = |name| header_text(request.headers(), name);
    let is_link = request.method() == Method::GET && header("sec-fetch-dest") == Some("document");
    let is_own = match header("sec-fetch-site") {
        Some(site) => site == "same-origin" || site == "none",
        // The scheme is not compared, because a proxy may have ended TLS.
        None => header("origin").is_none_or(|origin| origin.split_once("://").map(|it| it.1) == header("host")),
    };
    if is_link || is_own {
        return Ok(());
    }

    let advice = "use the console's own pages; a proxy must pass on the Host header unchanged";
    Err(Error::new(StatusCode::FORBIDDEN, "cross_origin", "requests from other sites are not allowed", advice))
}

/// Reads a body of at most `bytes_max` bytes.
pub(super) async fn read_body(headers: &HeaderMap, body: Body, bytes_max: usize) -> Result<Bytes> {
    let too_large = || {
        let message = format!("the request's body exceeds {bytes_max} bytes");
        Error::new(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", message, "send less data in each request")
    };
    let announced = announced_bytes(headers);
    let will_not_be_read = headers.contains_key(header::EXPECT) || announced > Some(4 * BODY_BYTES_MAX);
    if announced > Some(bytes_max) && will_not_be_read {
        return Err(too_large());
    }

    // The excess is read and discarded, because most clients do not read a response while they still send.
    let mut chunks = body.into_data_stream();
    let mut bytes = Vec::new();
    let mut length = 0;
    while length <= 4 * BODY_BYTES_MAX
        && let Some(chunk) = chunks.next().await
    {
        let chunk = chunk.map_err(|_| Error::invalid("the request's body is incomplete", "send it again"))?;
        length += chunk.len();
        if length <= bytes_max {
            bytes.extend_from_slice(&chunk);
        }
    }
    if length > bytes_max { Err(too_large()) } else { Ok(bytes.into()) }
}

pub(super) async fn not_found(uri: Uri) -> Response {
    let advice = "check the address; /api/v1/openapi.json lists the routes of the API";
    Error::not_found(format!("nothing is served at {}", shorten(uri.path())), advice).respond(uri.path())
}

pub(super) async fn method_not_allowed(method: Method, uri: Uri) -> Response {
    let message = format!("{} does not accept {}", shorten(uri.path()), shorten(method.as_str()));
    let advice = "use a method of the Allow header";
    Error::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", message, advice).respond(uri.path())
}
