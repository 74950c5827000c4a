//! Old names of methods and variants, for programs written against earlier releases.
//!
//! Rust requires them in the crate of their type. All other aliases are in the `highwater` crate.

use crate::{
    api::{Code, SettleResult, Verdict},
    wire::{Frame, FrameError, Header},
};
use bytes::Bytes;

impl Code {
    #[doc(hidden)]
    #[allow(non_upper_case_globals, reason = "it was a variant")]
    pub const NotHome: Self = Self::NotCoordinator;
}

impl SettleResult {
    #[doc(hidden)]
    #[allow(non_upper_case_globals, reason = "it was a variant")]
    pub const Before: Self = Self::AlreadySettled;

    #[doc(hidden)]
    #[allow(non_upper_case_globals, reason = "it was a variant")]
    pub const Done: Self = Self::Applied;

    #[doc(hidden)]
    #[allow(non_upper_case_globals, reason = "it was a variant")]
    pub const Lost: Self = Self::LeaseLost;
}

impl Verdict {
    #[doc(hidden)]
    pub fn brief(self) -> Self {
        self.truncate_reason()
    }
}

impl Frame {
    #[doc(hidden)]
    pub fn encode_head(&self) -> Bytes {
        self.encode_without_body()
    }
}

impl Header {
    #[doc(hidden)]
    pub fn decode_up_to(message_bytes_max: u32, bytes: &[u8]) -> Result<Self, FrameError> {
        Self::decode_with_limit(message_bytes_max, bytes)
    }

    #[doc(hidden)]
    pub fn rest_len(&self) -> usize {
        self.payload_len()
    }
}

#[cfg(feature = "net")]
impl crate::wire::quic::NetworkPath {
    #[doc(hidden)]
    #[allow(non_upper_case_globals, reason = "it was a variant")]
    pub const Network: Self = Self::Remote;

    #[doc(hidden)]
    pub fn to(remote: std::net::SocketAddr) -> Self {
        Self::for_address(remote)
    }
}

#[cfg(feature = "node")]
impl crate::tls::Identity {
    #[doc(hidden)]
    pub fn ends_s(&self) -> Option<u64> {
        self.expires_at_s()
    }
}
