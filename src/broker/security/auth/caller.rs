//! A client's identity.
//!
//! **Invariant:** a gateway cannot make up rights. Only this crate builds a [`Login`] or [`Rights::Superuser`], and
//! outside of tests it gives the latter only to the holder of the node's [`Controller`], or as the node's config says.

use crate::controller::{Controller, machine::Security};
use highwater_protocol::{
    api::{Code, ErrorCode, Kind, Refused},
    types::security::{AccessKeyId, Host, Principal, ScramMechanism, TokenId, UserName},
};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// The client at the other end of a connection. It travels with the requests that a node forwards for the client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    /// The client's address, or a note that the client runs in this process. A remark may follow after a space.
    #[serde(rename = "a")]
    pub address: String,
    /// The client's self-reported name.
    #[serde(rename = "c")]
    pub client: String,
    /// The name in the client's certificate, if it presented one.
    #[serde(rename = "x")]
    pub certificate: Option<String>,
    /// The address of the listener that the client connected to; `None` for a client in this process.
    #[serde(rename = "l")]
    pub listener: Option<SocketAddr>,
    /// Whether that listener accepts administrative requests. This restricts every client, whatever its rights.
    #[serde(rename = "m")]
    pub can_manage: bool,
    /// The user that the client has proven to be; `None` for an anonymous client.
    #[serde(rename = "u")]
    pub login: Option<Login>,
    /// The source of the client's rights.
    #[serde(rename = "r")]
    pub rights: Rights,
    /// The client's protocol, if its gateway makes its requests over routed connections, and has counted its connection.
    #[serde(rename = "g", default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<GatewayProtocol>,
    /// Whether a caller in a node's process is the node itself, and not the program that embeds it.
    #[serde(rename = "n", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_node: bool,
}

/// A protocol whose gateway makes its clients' requests over routed connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum GatewayProtocol {
    /// RocketMQ's Remoting protocol.
    #[serde(rename = "r")]
    RocketMq,
    /// RocketMQ's gRPC protocol.
    #[serde(rename = "g")]
    RocketMqGrpc,
    /// AMQP 1.0.
    #[serde(rename = "a")]
    Amqp,
}

impl GatewayProtocol {
    /// Returns the name under which the protocol's clients are listed.
    pub const fn name(self) -> &'static str {
        match self {
            Self::RocketMq => "rocketmq",
            Self::RocketMqGrpc => "rocketmq_grpc",
            Self::Amqp => "amqp",
        }
    }
}

/// The source of a [`Caller`]'s rights.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rights {
    /// Everything is denied, in every security mode.
    #[serde(rename = "n")]
    None,
    /// The security mode and the ACLs decide.
    #[serde(rename = "a")]
    Acls,
    /// ACLs do not apply.
    #[serde(rename = "s")]
    #[non_exhaustive]
    Superuser,
}

/// A successful authentication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    /// The user.
    #[serde(rename = "u")]
    pub(crate) user: UserName,
    /// The credential that the client presented.
    #[serde(rename = "p")]
    pub(crate) proof: Proof,
    /// Time at which that credential expires, in milliseconds since 1970.
    #[serde(rename = "e")]
    pub(crate) expires_at_ms: Option<u64>,
    /// The groups that the client's JWT lists, in order.
    #[serde(rename = "g", default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) groups: Vec<UserName>,
}

/// The credential of a [`Login`], without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Proof {
    /// A password.
    #[serde(rename = "p")]
    Password {
        /// The mechanism of the credential that verified it.
        #[serde(rename = "m")]
        mechanism: ScramMechanism,
        /// The version that [`Security::credential`] returned.
        #[serde(rename = "v")]
        version: u64,
    },
    /// A token of this cluster.
    #[serde(rename = "t")]
    Token(TokenId),
    /// A client certificate.
    #[serde(rename = "c")]
    Certificate,
    /// A token of an identity provider.
    #[serde(rename = "e")]
    External,
    /// A signature by an access key.
    #[serde(rename = "k")]
    AccessKey {
        /// The key's id.
        #[serde(rename = "i")]
        id: AccessKeyId,
        /// The version that [`Security::access_key`] returned.
        #[serde(rename = "v")]
        version: u64,
    },
}

impl Login {
    pub(crate) fn new(user: UserName, proof: Proof, expires_at_ms: Option<u64>) -> Self {
        Self { user, proof, expires_at_ms, groups: Vec::new() }
    }

    /// Creates a login that no credential has proven.
    #[cfg(any(test, feature = "testing"))]
    pub fn assumed(user: UserName, proof: Proof, expires_at_ms: Option<u64>) -> Self {
        Self::new(user, proof, expires_at_ms)
    }

    /// Returns the user.
    pub fn user(&self) -> &UserName {
        &self.user
    }

    /// Returns the credential that the client presented.
    pub fn proof(&self) -> &Proof {
        &self.proof
    }

    /// Checks that the user is not disabled, and that a password or an access key has not changed. A connection may
    /// replace its token while its requests run, so only [`check_credential`](Self::check_credential) examines tokens.
    pub fn check_user(&self, security: &Security) -> Result<(), Refused> {
        if security.is_disabled(&self.user) {
            return Err(self.revoked_error("the user is disabled"));
        }
        match self.proof {
            Proof::Password { mechanism, version }
                if security.credential(&self.user, mechanism).is_none_or(|(_, current)| current != version) =>
            {
                Err(self.revoked_error("the password was changed or deleted"))
            }
            Proof::AccessKey { ref id, version }
                if security.access_key(id.as_str()).is_none_or(|(_, current)| current != version) =>
            {
                Err(self.revoked_error("the access key was revoked"))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the login is still valid at the wall-clock time `now_ms`.
    pub fn check_credential(&self, security: &Security, now_ms: u64) -> Result<(), Refused> {
        self.check_user(security)?;
        if matches!(self.proof, Proof::Token(id) if security.token(id).is_none_or(|token| token.user != self.user)) {
            return Err(self.revoked_error("the token was revoked"));
        }
        if self.expires_at_ms.is_some_and(|expiry| expiry <= now_ms) {
            return Err(self.revoked_error("the token has expired"));
        }
        Ok(())
    }

    fn revoked_error(&self, reason: &str) -> Refused {
        let message = format!("the login of {} has ended: {reason}; log in with valid credentials", self.user);
        Refused::with_error_code(ErrorCode::LOGIN_REVOKED, message)
    }
}

impl Caller {
    /// Returns the caller for a client of the program that embeds a node. The node's `Controller` is the proof.
    pub fn embedded(_: &Controller) -> Self {
        Self::privileged(false)
    }

    /// Returns the caller for a node's own work. The node's `Controller` is the proof.
    pub fn node(_: &Controller) -> Self {
        Self { client: "node".into(), ..Self::privileged(true) }
    }

    /// Like [`embedded`](Self::embedded), for tests.
    #[cfg(any(test, feature = "testing"))]
    pub fn in_process() -> Self {
        Self::privileged(false)
    }

    fn privileged(is_node: bool) -> Self {
        let address = "this process".into();
        Self { address, can_manage: true, rights: Rights::Superuser, is_node, ..Self::without_rights() }
    }

    /// Returns the caller for a listener's clients, before their address and names are known.
    pub fn for_listener(listener: SocketAddr, can_manage: bool) -> Self {
        Self { listener: Some(listener), can_manage, rights: Rights::Acls, ..Self::without_rights() }
    }

    /// Returns the caller of a broker handle that has not been given one.
    pub fn without_rights() -> Self {
        Self {
            address: String::new(),
            client: String::new(),
            certificate: None,
            listener: None,
            can_manage: false,
            login: None,
            rights: Rights::None,
            gateway: None,
            is_node: false,
        }
    }

    /// Returns the principal whose ACLs apply to the client.
    pub fn principal(&self) -> Principal {
        match (&self.login, self.rights, self.listener) {
            (Some(login), ..) => login.user.clone().into(),
            (None, Rights::Superuser, None) if self.is_node => Principal::Node,
            (None, Rights::Superuser, None) => Principal::Embedded,
            (None, ..) => Principal::Anonymous,
        }
    }

    /// Returns the client's IP address, if it has one.
    pub fn host(&self) -> Host {
        let address = self.address.split(' ').next().and_then(|address| address.parse::<SocketAddr>().ok());
        address.map_or(Host::Any, |address| address.ip().into())
    }

    /// Checks that the client's listener accepts requests of this kind.
    pub fn check_permission(&self, kind: Kind) -> Result<(), Refused> {
        if kind.is_administrative() { self.check_can_manage() } else { Ok(()) }
    }

    /// Checks that the client's listener accepts administrative requests.
    pub fn check_can_manage(&self) -> Result<(), Refused> {
        if self.can_manage {
            return Ok(());
        }

        let message = "administrative requests are disabled on this listener (manage = false in its config): \
                    use a listener that allows them, such as the admin listener";
        Err(Refused::new(Code::Denied, message))
    }
}
