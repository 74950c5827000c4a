//! The HTTP client of `object_store`, on the hyper and rustls that a node has already. It follows no redirect, and uses
//! no proxy.

use super::progress::Progress;
use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{TryFutureExt as _, future::BoxFuture};
use highwater_protocol::tls::pem;
use http_body_util::BodyExt as _;
use hyper::{
    Uri,
    body::{Body, Frame, SizeHint},
};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{Client, connect},
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
        HttpResponseBody, HttpService,
    },
};
use rustls::{ClientConfig, RootCertStore, pki_types::CertificateDer};
use std::{
    path::Path,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::net::TcpStream;
use tower_service::Service;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Shorter than the time after which S3 closes an idle connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// The most unsent bytes in hyper's buffer, and in a socket's. Larger buffers would hide a slow upload's progress.
const UNSENT_BYTES_MAX: u32 = 64 << 10;

#[derive(Clone, Debug)]
pub(super) struct Http(Client<HttpsConnector<Connector>, TrackedBody>);

impl Http {
    /// Creates a client that trusts `ca`, or else the operating system's CAs.
    pub(super) fn new(ca: Option<&Path>) -> Result<Self, String> {
        let certificates = match ca {
            Some(ca) => std::fs::read(ca)
                .map_err(|error| error.to_string())
                .and_then(|text| pem::parse_all::<CertificateDer<'_>>(&text))
                .map_err(|error| format!("failed to read archive.ca {}: {error}", ca.display()))?,
            None => rustls_native_certs::load_native_certs().certs,
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates);
        let tls = ClientConfig::builder_with_provider(Arc::new(highwater_quic::crypto_provider()));
        let tls = tls.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;

        let mut tcp = connect::HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let https =
            HttpsConnectorBuilder::new().with_tls_config(tls.with_root_certificates(roots).with_no_client_auth());

        let mut client = Client::builder(TokioExecutor::new());
        client
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .http1_max_buf_size(UNSENT_BYTES_MAX as usize);
        Ok(Self(client.build(https.https_or_http().enable_http1().wrap_connector(Connector(tcp)))))
    }
}

impl HttpConnector for Http {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Http {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let progress = Progress::current();
        let request = request.map(|body| TrackedBody { body, part: Bytes::new(), progress: progress.clone() });
        let response = self.0.request(request).await.map_err(|error| {
            HttpError::new(if error.is_connect() { HttpErrorKind::Connect } else { HttpErrorKind::Request }, error)
        })?;
        let received = move |frame| {
            progress.record_received();
            frame
        };
        let interrupted = |error| HttpError::new(HttpErrorKind::Interrupted, error);
        Ok(response.map(|body| HttpResponseBody::new(body.map_frame(received).map_err(interrupted))))
    }
}

/// Opens TCP connections that buffer few unsent bytes. That does not limit the bytes in flight.
#[derive(Clone, Debug)]
struct Connector(connect::HttpConnector);

impl Service<Uri> for Connector {
    type Response = TokioIo<TcpStream>;
    type Error = <connect::HttpConnector as Service<Uri>>::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.0.call(uri).inspect_ok(|_stream| {
            #[cfg(target_os = "linux")]
            let _ = socket2::SockRef::from(_stream.inner()).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
        }))
    }
}

/// The body of a request. It is passed on in small frames, each of which counts as progress.
struct TrackedBody {
    body: HttpRequestBody,
    /// The rest of the last frame of `body`.
    part: Bytes,
    progress: Progress,
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        while self.part.is_empty() {
            let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(context)) else { return Poll::Ready(None) };
            self.part = frame?.into_data().unwrap_or_default();
        }
        let bytes = self.part.len().min(UNSENT_BYTES_MAX as usize);
        self.progress.record_sent(bytes);
        Poll::Ready(Some(Ok(Frame::data(self.part.split_to(bytes)))))
    }

    fn is_end_stream(&self) -> bool {
        self.part.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.body.size_hint().lower() + self.part.len() as u64)
    }
}
