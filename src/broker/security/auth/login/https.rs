//! The HTTPS request for an OAuth provider's keys. It verifies the server's certificate, and follows no redirect.

use super::jwks::LoadError;
use crate::{config::OAuth, runtime::Env};
use hyper::{Request, StatusCode, Uri, body::Body as _, header};
use hyper_util::rt::TokioIo;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, ServerName},
};
use std::{future::poll_fn, path::Path, pin::Pin, sync::Arc};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Fetches the config's `jwks_url`. The caller applies the timeout.
pub(super) async fn get(env: &Env, config: &OAuth, bytes_max: usize) -> Result<Vec<u8>, LoadError> {
    let url: Uri = config.jwks_url.as_deref().unwrap_or_default().parse()?;
    let authority = url.authority().filter(|_| url.scheme_str() == Some("https")).ok_or("expected an https URL")?;
    let host = authority.host().trim_matches(['[', ']']);

    let ca = config.jwks_ca.clone();
    let tls = env.compute(move || client_config(ca.as_deref())).await?;
    let socket = TcpStream::connect((host, authority.port_u16().unwrap_or(443))).await?;
    let stream = TlsConnector::from(Arc::new(tls)).connect(ServerName::try_from(host.to_owned())?, socket).await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;

    let request = Request::get(url.path_and_query().map_or("/", |path| path.as_str()))
        .header(header::HOST, authority.as_str())
        .header(header::ACCEPT, "application/jwk-set+json, application/json")
        .header(header::USER_AGENT, concat!("highwater/", env!("CARGO_PKG_VERSION")))
        .body(String::new())?;
    let response = async {
        let response = sender.send_request(request).await?;
        if response.status() != StatusCode::OK {
            return Err(LoadError::from(format!("the server responded with {}", response.status())));
        }

        let mut body = response.into_body();
        let mut bytes = Vec::new();
        while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
            bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
            if bytes.len() > bytes_max {
                return Err(format!("the response is larger than {bytes_max} bytes").into());
            }
        }
        Ok(bytes)
    };

    // The connection's errors reach the response too.
    let mut response = std::pin::pin!(response);
    tokio::select! {
        biased;
        result = &mut response => return result,
        _ = connection => {}
    }
    response.await
}

/// Builds a TLS config that trusts `ca`, or else the operating system's CAs.
fn client_config(ca: Option<&Path>) -> Result<ClientConfig, LoadError> {
    let certificates = match ca {
        Some(ca) => std::fs::read(ca)
            .map_err(|error| error.to_string())
            .and_then(|text| highwater_protocol::tls::pem::parse_all::<CertificateDer<'_>>(&text))
            .map_err(|error| format!("failed to read {}: {error}", ca.display()))?,
        None => rustls_native_certs::load_native_certs().certs,
    };

    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    if roots.is_empty() {
        return Err("no trusted CA certificate was found; set oauth.jwks_ca".into());
    }

    let builder = ClientConfig::builder_with_provider(Arc::new(highwater_quic::crypto_provider()));
    Ok(builder.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth())
}
