//! Identifies the caller of a request, by its `Authorization` header or its session cookie, and checks its CSRF token.
//!
//! **Invariant:** a session's credential is checked at every request, so the session ends with it. A client certificate
//! alone is no login, because a browser would present it for any site.

use super::{
    Access, BODY_BYTES_MAX, Console, Visit, api,
    error::{Error, Result},
    guards::{header_text, is_live_update, read_body},
    history::Recorder,
    operations::Operations,
    pages,
    sessions::{Clients, Sessions},
};
use crate::{
    Gateway,
    http::{access::HttpAccess, incoming::Peer},
};
use axum::{
    Form,
    body::{Body, Bytes},
    extract::{ConnectInfo, FromRequest as _, Query, Request, State},
    http::{HeaderMap, Method, StatusCode, Uri, header},
    middleware::Next,
    response::{IntoResponse as _, Redirect, Response},
};
use futures_util::{FutureExt as _, future::OptionFuture};
use highwater_broker::{
    config::Listener,
    security::auth::{Caller, LOGIN_BYTES_MAX},
};
use highwater_protocol::clock;
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    fmt::Write as _,
    sync::{Arc, atomic::Ordering::Relaxed},
};
use subtle::ConstantTimeEq as _;
use tokio::sync::watch;

/// The logins of a node's console.
pub(super) struct Logins {
    gateway: Gateway,
    access: HttpAccess,
    /// What the listener's callers have in common.
    caller: Caller,
    recorder: Arc<Recorder>,
    sessions: Mutex<Sessions>,
    pub(super) clients: Arc<Mutex<Clients<Operations>>>,
}

impl Logins {
    pub(super) fn new(gateway: Gateway, listener: &Listener, recorder: Arc<Recorder>) -> Self {
        Self {
            access: HttpAccess::new(gateway.0.broker.clone(), listener),
            caller: Caller { client: "console".into(), ..Caller::for_listener(listener.bind, listener.manage) },
            gateway,
            recorder,
            sessions: Mutex::default(),
            clients: Arc::new(Mutex::new(Clients::new())),
        }
    }

    fn anonymous_caller(&self, peer: &Peer) -> Caller {
        Caller { address: peer.address.to_string(), ..self.caller.clone() }
    }

    /// Returns the cookie's name. It has the node's id, because the ports of one host share their cookies.
    fn cookie_name(&self, is_secure: bool) -> String {
        format!("{}highwater-{}", if is_secure { "__Host-" } else { "" }, self.gateway.0.broker.node())
    }

    fn set_cookie(&self, peer: &Peer, headers: &HeaderMap, id: &str) -> [(header::HeaderName, String); 1] {
        // A proxy may have ended TLS.
        let has_https_origin = header_text(headers, "origin").is_some_and(|origin| origin.starts_with("https://"));
        let is_secure = peer.security().is_encrypted || has_https_origin;
        let secure = if is_secure { "; Secure" } else { "" };
        let expiry = if id.is_empty() { "; Max-Age=0" } else { "" };
        let name = self.cookie_name(is_secure);
        [(header::SET_COOKIE, format!("{name}={id}; Path=/; HttpOnly; SameSite=Strict{secure}{expiry}"))]
    }

    fn session_id<'a>(&self, peer: &Peer, headers: &'a HeaderMap) -> Option<&'a str> {
        let find = |name: String| {
            let lines = headers.get_all(header::COOKIE).iter().filter_map(|line| line.to_str().ok());
            let mut cookies = lines.flat_map(|line| line.split(';'));
            cookies.find_map(|cookie| cookie.trim().strip_prefix(name.as_str())?.strip_prefix('='))
        };
        find(self.cookie_name(true)).or_else(|| find(self.cookie_name(false)).filter(|_| !peer.security().is_encrypted))
    }

    /// Returns a request's caller, with the CSRF token of its session if it uses one.
    async fn identify(&self, peer: &Peer, headers: &HeaderMap, is_api: bool) -> Result<(Caller, Option<String>)> {
        if let Some(credentials) = headers.get(header::AUTHORIZATION).filter(|_| is_api) {
            let caller = self.access.log_in(&self.anonymous_caller(peer), credentials, peer.is_private()).await?;
            return Ok((caller, None));
        }

        let id = self.session_id(peer, headers).ok_or_else(login_required)?;
        let is_activity = !is_live_update(headers);
        let session = self.sessions.lock().find(id, is_activity, clock::now()).ok_or_else(login_required)?;
        // ACLs can name hosts, so the address is that of this request.
        let caller = Caller { address: peer.address.to_string(), ..session.caller };
        if let Some(revoked) = self.gateway.0.broker.for_caller(caller.clone()).revoked().now_or_never() {
            self.sessions.lock().end(id);
            return Err(revoked.into());
        }
        Ok((caller, Some(session.csrf_token)))
    }

    /// Starts a session, and returns its id. The session stays ended even if its user is enabled again.
    fn start_session(&self, caller: Caller) -> String {
        let revoked = self.gateway.0.broker.for_caller(caller.clone()).revoked();
        let (revoke, is_revoked) = watch::channel(false);
        self.gateway.0.env.spawn(async move {
            tokio::select! {
                biased;
                () = revoke.closed() => {}
                _ = revoked => revoke.send_modify(|is_revoked| *is_revoked = true),
            }
        });
        self.sessions.lock().start(caller, is_revoked, clock::now())
    }

    fn operations_for(&self, caller: &Caller) -> Operations {
        self.clients.lock().get_or_create(caller, clock::now(), || {
            let client = self.gateway.client_for(caller.clone());
            Operations::new(client, self.gateway.0.env.clone(), self.recorder.clone())
        })
    }

    async fn log_in_with_form(&self, peer: &Peer, form: &HashMap<String, String>) -> Result<Caller> {
        if !peer.is_private() {
            return Err(Error::invalid("passwords and tokens require TLS", "set tls = \"required\" on this listener"));
        }

        let field = |name: &str| form.get(name).map_or("", String::as_str);
        let caller = self.anonymous_caller(peer);
        let authenticator = self.gateway.0.broker.authenticator();
        Ok(match (field("user"), field("password"), field("token")) {
            ("", token, "") | (_, "", token) if !token.is_empty() => {
                authenticator.login_with_token(&caller, "console", token).await?
            }
            (user, password, _) => authenticator.login_with_password(&caller, "console", user, password).await?,
        })
    }
}

fn login_required() -> Error {
    let advice = "log in, or send an Authorization header (Basic or Bearer); `highwater user create` creates a user";
    Error::new(StatusCode::UNAUTHORIZED, "login_required", "login required", advice)
}

/// Lets a request pass with a [`Visit`] if it has a login, and the CSRF token if it needs one.
pub(super) async fn require(
    State(console): State<Arc<Console>>,
    ConnectInfo(peer): ConnectInfo<Peer>,
    request: Request,
    next: Next,
) -> Response {
    let uri = request.uri().clone();
    let is_page_view =
        request.method() == Method::GET && !api::contains(uri.path()) && !is_live_update(request.headers());

    match admit(&console, &peer, request, is_page_view).await {
        Ok((request, caller)) => {
            peer.is_being_served.store(true, Relaxed);
            // A long poll ends with its credential.
            let revoked = OptionFuture::from(caller.map(|it| it.revoked()));
            let response = tokio::select! {
                biased;
                response = next.run(request) => response,
                Some(revoked) = revoked => Error::from(revoked).respond(uri.path()),
            };
            peer.is_being_served.store(false, Relaxed);
            response
        }
        Err(error) if uri.path() == "/logout" && error.status == StatusCode::UNAUTHORIZED => {
            Redirect::to("/login").into_response()
        }
        Err(error) if is_page_view && error.status == StatusCode::UNAUTHORIZED => {
            let target = uri.path_and_query().map_or("/", |target| target.as_str());
            Redirect::to(&format!("/login?next={}", percent_encode(target))).into_response()
        }
        Err(error) => error.respond(uri.path()),
    }
}

/// Returns the request with its [`Visit`], and a handle of its caller if that has logged in.
async fn admit(
    console: &Console,
    peer: &Peer,
    request: Request,
    is_page_view: bool,
) -> Result<(Request, Option<highwater_broker::Broker>)> {
    let (mut parts, mut body) = request.into_parts();
    let is_api = api::contains(parts.uri.path());

    let mut broker = None;
    let (operations, user, node, csrf_token) = match &console.access {
        Access::Login(logins) => {
            let (caller, csrf_token) = logins.identify(peer, &parts.headers, is_api).await?;
            broker = Some(logins.gateway.0.broker.for_caller(caller.clone()));
            let user = caller.login.as_ref().map(|login| login.user().to_string());
            (logins.operations_for(&caller), user, Some(logins.gateway.0.broker.node().0), csrf_token)
        }
        Access::Dev(dev) => {
            // Browsers send an origin with every change, and `curl` does not.
            let is_browser = !is_api || parts.headers.contains_key(header::ORIGIN);
            (dev.operations(is_page_view).await?, None, None, is_browser.then(|| dev.csrf_token.clone()))
        }
    };

    if let Some(expected) = csrf_token.as_ref().filter(|_| !parts.method.is_safe()) {
        let bytes = read_body(&parts.headers, body, BODY_BYTES_MAX).await?;
        let presented = match header_text(&parts.headers, "x-csrf-token") {
            Some(token) => token.to_owned(),
            None => parse_form(bytes.clone()).await.remove("csrf").unwrap_or_default(),
        };
        if !bool::from(presented.as_bytes().ct_eq(expected.as_bytes())) {
            let message = "the request lacks the CSRF token of this session";
            return Err(Error::new(StatusCode::FORBIDDEN, "invalid_csrf_token", message, "reload the page"));
        }
        body = bytes.into();
    }

    let cluster_name = match is_api {
        true => None,
        false => console.cluster_name.get_or_try_init(|| operations.cluster_name()).await.ok().cloned(),
    };
    parts.extensions.insert(Visit {
        operations: operations.for_request(is_live_update(&parts.headers)),
        user,
        csrf_token: csrf_token.unwrap_or_default(),
        is_dev: matches!(console.access, Access::Dev(_)),
        cluster_name: cluster_name.unwrap_or_default(),
        node,
    });
    Ok((Request::from_parts(parts, body), broker))
}

async fn parse_form(body: Bytes) -> HashMap<String, String> {
    let request = Request::post("/").header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
    let Ok(request) = request.body(Body::from(body)) else { return HashMap::new() };
    Form::from_request(request, &()).await.map(|Form(fields)| fields).unwrap_or_default()
}

fn percent_encode(text: &str) -> String {
    let mut encoded = String::new();
    for byte in text.bytes() {
        match byte.is_ascii_alphanumeric() || b"/-._".contains(&byte) {
            true => encoded.push(byte.into()),
            false => _ = write!(encoded, "%{byte:02X}"),
        }
    }
    encoded
}

/// Returns the page to show after a login, which is never on another site.
fn next_page(fields: &HashMap<String, String>) -> &str {
    let is_local = |next: &&str| {
        next.starts_with('/') && !next.starts_with("//") && next.bytes().all(|it| it.is_ascii_graphic() && it != b'\\')
    };
    fields.get("next").map(String::as_str).filter(is_local).unwrap_or("/")
}

pub(super) async fn show_form(
    State(console): State<Arc<Console>>,
    ConnectInfo(peer): ConnectInfo<Peer>,
    headers: HeaderMap,
    uri: Uri,
) -> Response {
    let query = Query::try_from_uri(&uri).map(|Query(fields)| fields).unwrap_or_default();
    match &console.access {
        Access::Login(logins) if logins.identify(&peer, &headers, false).await.is_err() => {
            pages::login_page(next_page(&query), None)
        }
        _ => Redirect::to(next_page(&query)).into_response(),
    }
}

pub(super) async fn log_in(
    State(console): State<Arc<Console>>,
    ConnectInfo(peer): ConnectInfo<Peer>,
    headers: HeaderMap,
    body: Body,
) -> Response {
    let Access::Login(logins) = &console.access else { return Redirect::to("/").into_response() };
    let form = match read_body(&headers, body, LOGIN_BYTES_MAX).await {
        Ok(bytes) => parse_form(bytes).await,
        Err(error) => return error.respond("/login"),
    };

    match logins.log_in_with_form(&peer, &form).await {
        Ok(caller) => {
            let id = logins.start_session(caller);
            (logins.set_cookie(&peer, &headers, &id), Redirect::to(next_page(&form))).into_response()
        }
        Err(error) => (error.status, pages::login_page(next_page(&form), Some(&error))).into_response(),
    }
}

pub(super) async fn log_out(
    State(console): State<Arc<Console>>,
    ConnectInfo(peer): ConnectInfo<Peer>,
    headers: HeaderMap,
) -> Response {
    let Access::Login(logins) = &console.access else { return Redirect::to("/").into_response() };
    if let Some(id) = logins.session_id(&peer, &headers) {
        logins.sessions.lock().end(id);
    }
    (logins.set_cookie(&peer, &headers, ""), Redirect::to("/login")).into_response()
}
