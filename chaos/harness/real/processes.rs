//! Process inspection through `/proc`: finds a node's process, and checks whether it is stopped.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket},
    path::PathBuf,
};

/// Finds the process that listens on this UDP address, `host:port`, if the address is local.
pub(super) fn find_by_address(address: &str) -> Option<u32> {
    // Only this machine's addresses can be bound, and binding sends no packet.
    let is_local =
        |candidate: &SocketAddr| !candidate.ip().is_unspecified() && UdpSocket::bind((candidate.ip(), 0)).is_ok();
    address.to_socket_addrs().ok()?.filter(is_local).find_map(find_by_socket)
}

fn find_by_socket(address: SocketAddr) -> Option<u32> {
    let tables = ["/proc/net/udp", "/proc/net/udp6"].map(|path| fs::read_to_string(path).unwrap_or_default());
    let sockets: Vec<PathBuf> = tables.iter().flat_map(|table| find_sockets(table, address)).collect();
    let pids = fs::read_dir("/proc").ok()?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok());
    pids.into_iter().find(|pid| {
        // Another user's process can be neither inspected nor killed, so it is skipped.
        let open = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten();
        open.filter_map(|file| fs::read_link(file.ok()?.path()).ok()).any(|file| sockets.contains(&file))
    })
}

/// Whether all threads of a process are stopped; a thread in an uninterruptible system call counts as stopped.
pub(super) fn is_stopped(pid: i32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().filter_map(Result::ok);
    threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok()).all(|stat| {
        // `77 (name of (any) kind) S 1 …`
        let state = stat.rsplit_once(')').and_then(|(_, rest)| rest.trim_start().chars().next());
        matches!(state, Some('T' | 't' | 'D' | 'Z' | 'X') | None)
    })
}

/// Finds the sockets that receive at `address`, in a table with lines such as
/// `  12: 0100007F:1CFC 00000000:0000 07 00000000:00000000 00:00000000 00000000  0  0 424242 2 …`.
fn find_sockets(table: &str, address: SocketAddr) -> Vec<PathBuf> {
    let parse_line = |line: &str| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let (ip, port) = columns.get(1)?.rsplit_once(':')?;
        let ip = parse_ip(ip)?.to_canonical();
        let ip_matches = ip.is_unspecified() || ip == address.ip().to_canonical();
        let is_match = ip_matches && u16::from_str_radix(port, 16).ok()? == address.port();
        is_match.then(|| columns.get(9).map(|inode| format!("socket:[{inode}]").into()))?
    };
    table.lines().filter_map(parse_line).collect()
}

/// Parses an address such as `0100007F`, or of 32 digits: four-byte words in native byte order.
fn parse_ip(digits: &str) -> Option<IpAddr> {
    let word = |at: usize| Some(u32::from_str_radix(digits.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    if digits.len() == 8 {
        return Some(Ipv4Addr::from(word(0)?).into());
    }
    let mut bytes = [0; 16];
    for (at, part) in bytes.as_chunks_mut::<4>().0.iter_mut().enumerate() {
        *part = word(at * 8)?;
    }
    Some(Ipv6Addr::from(bytes).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chaos_tool_does_not_mistake_a_running_process_for_a_suspended_one() {
        let pid = i32::try_from(std::process::id()).unwrap();
        assert!(!is_stopped(pid));
    }

    #[test]
    fn chaos_tool_finds_process_by_the_udp_address_it_is_bound_to() {
        let own_pid = Some(std::process::id());
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let port = socket.local_addr().unwrap().port();
        assert_eq!(find_by_address(&format!("127.0.0.1:{port}")), own_pid);
        assert_eq!(
            find_by_address(&format!("127.0.0.2:{port}")),
            None,
            "the socket is bound to a different local address"
        );
        drop(socket);

        // A process that another test starts has a copy of the socket until it runs its program.
        assert!((0..1_000).any(|_| find_by_address(&format!("127.0.0.1:{port}")).is_none()));

        let wildcard = UdpSocket::bind("0.0.0.0:0").unwrap();
        assert_eq!(find_by_address(&format!("127.0.0.2:{}", wildcard.local_addr().unwrap().port())), own_pid);
        assert_eq!(parse_ip("00000000000000000000000001000000"), Some(Ipv6Addr::LOCALHOST.into()));
    }
}
