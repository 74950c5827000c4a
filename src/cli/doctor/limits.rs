//! Checks of the operating system's limits. They are those of this process, so they match the node's only if both run
//! in the same way.

use super::{Check, Finding, Status};
use crate::output::format_count;
use highwater_broker::{config::Config, quota};
use highwater_protocol::wire::quic;
use indicatif::HumanBytes;
use std::net::Ipv4Addr;

/// Open files below which a node with a few hundred replicas and connections runs out of them.
const OPEN_FILES_MIN: u64 = 4_096;
/// Open files that suffice for the default limits on replicas and connections.
const OPEN_FILES_WANTED: u64 = 65_536;
/// Memory below which the default caches and pools shrink, in bytes.
const MEMORY_BYTES_WANTED: u64 = 1 << 30;

pub(super) fn check(config: &Config) -> Vec<Finding> {
    vec![
        open_files(highwater_raft::disk::raise_files_limit()),
        memory(quota::memory_available_and_needed(config)),
        udp_buffers(granted_udp_buffer_bytes()),
    ]
}

fn open_files(limit: Option<u64>) -> Finding {
    let check = Check::new("open files", format!("at least {}", format_count(OPEN_FILES_WANTED)));
    let Some(limit) = limit else { return check.passed("unlimited") };
    check.result(
        Status::from_conditions(limit < OPEN_FILES_MIN, limit < OPEN_FILES_WANTED),
        format_count(limit),
        "raise the hard limit: LimitNOFILE= in a systemd unit, ulimits in Compose, or nofile in limits.conf",
    )
}

fn memory(available_and_needed: Option<(u64, u64)>) -> Finding {
    let wanted = available_and_needed.map_or(0, |(_, needed)| needed).max(MEMORY_BYTES_WANTED);
    let check = Check::new("memory", format!("at least {}", HumanBytes(wanted)));
    let Some((available, needed)) = available_and_needed else {
        return check.result(Status::Skipped, "unknown", "check the machine's memory yourself");
    };
    check.result(
        Status::from_conditions(available < needed, available < wanted),
        HumanBytes(available).to_string(),
        "raise the memory limit; with less memory, keep log.cache_bytes, log.tail_bytes and [pools] at their \
         defaults, which shrink to fit",
    )
}

/// Returns the size of the smaller of the two buffers that a node's UDP sockets get.
fn granted_udp_buffer_bytes() -> std::io::Result<usize> {
    let (socket, receive) = quic::bind((Ipv4Addr::LOCALHOST, 0).into())?;
    let send = quinn::udp::UdpSocketState::new((&socket).into())?.send_buffer_size((&socket).into())?;
    // Linux reports twice what it grants.
    Ok(receive.min(send) / if cfg!(target_os = "linux") { 2 } else { 1 })
}

fn udp_buffers(granted: std::io::Result<usize>) -> Finding {
    let wanted = quic::SOCKET_BUFFER_BYTES;
    let check = Check::new("UDP buffers", format!("at least {}", HumanBytes(wanted as u64)));
    match granted {
        Ok(granted) => check.result(
            Status::from_conditions(false, granted < wanted),
            HumanBytes(granted as u64).to_string(),
            format!("on the host, not in a container: {}", quic::socket_buffer_command()),
        ),
        Err(error) => check.result(Status::Failed, error.to_string(), "allow this process to open UDP sockets"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doctor_reports_a_low_limit_on_open_files() {
        let statuses = [None, Some(65_536), Some(20_000), Some(1_024)].map(|limit| open_files(limit).status);
        assert_eq!(statuses, [Status::Ok, Status::Ok, Status::Warning, Status::Failed]);
    }

    #[test]
    fn doctor_reports_too_little_memory() {
        let status = |available: u64, needed: u64| memory(Some((available << 20, needed << 20))).status;
        assert_eq!([status(1_024, 552), status(256, 177)], [Status::Ok, Status::Warning]);
        assert_eq!([status(64, 116), status(2_048, 4_096)], [Status::Failed; 2]);
    }

    #[test]
    fn doctor_reports_small_udp_buffers_with_the_command_that_raises_them() {
        assert_eq!(udp_buffers(Ok(quic::SOCKET_BUFFER_BYTES)).remedy, None);
        assert!(udp_buffers(Ok(212_992)).remedy.unwrap().contains("sysctl -w net.core.rmem_max=4194304"));
        assert!((1..=quic::SOCKET_BUFFER_BYTES).contains(&granted_udp_buffer_bytes().unwrap()));
    }
}
