//! Network addresses that other machines can connect to.

use serde::{Deserialize, Serialize};
use std::{fmt, net::Ipv6Addr, net::SocketAddr, str::FromStr};

/// Network address `host:port`: a host name or IP address, and a port that is not 0.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address {
    host: String,
    port: u16,
}

impl Address {
    /// Host name or IP address, without brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Port, never 0.
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Whether the host is `localhost` or a loopback IP address; names are not looked up.
    pub fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())
    }

    /// Whether the host is the wildcard address, which a socket can bind but nobody can connect to: `0.0.0.0` or `::`
    /// in any spelling that resolvers accept, such as `0`.
    pub fn is_wildcard(&self) -> bool {
        let is_zero = |part: &str| u32::from_str_radix(part.trim_start_matches("0x"), 16) == Ok(0);
        self.host.split('.').all(is_zero)
            || self.host.parse().is_ok_and(|ip: std::net::IpAddr| ip.to_canonical().is_unspecified())
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        Self { host: address.ip().to_string(), port: address.port() }
    }
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = |reason: &str| format!("invalid address {text:?} ({reason}); expected \"host:port\"");
        let (host, port) = text.rsplit_once(':').ok_or_else(|| invalid("missing port"))?;
        let port = port.parse().map_err(|_| invalid("the port must be a number below 65536"))?;
        if port == 0 {
            return Err(invalid("the port must not be 0"));
        }

        let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            Some(ip) => {
                ip.parse::<Ipv6Addr>().map_err(|_| invalid("only an IPv6 address may be in brackets"))?.to_string()
            }
            None if host.is_empty() => return Err(invalid("missing host")),
            None if host.contains(|c: char| !(c.is_ascii_alphanumeric() || c == '.' || c == '-' || c == '_')) => {
                return Err(invalid("invalid character in the host; an IPv6 address must be in brackets"));
            }
            None => host.to_owned(),
        };

        Ok(Self { host, port })
    }
}

impl TryFrom<String> for Address {
    type Error = String;
    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Address> for String {
    fn from(address: Address) -> String {
        address.to_string()
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]:{}", self.host, self.port),
            false => write!(f, "{}:{}", self.host, self.port),
        }
    }
}
