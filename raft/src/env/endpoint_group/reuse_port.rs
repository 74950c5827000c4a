//! Several sockets on one UDP port (`SO_REUSEPORT`), and the program with which Linux steers datagrams to them.
//!
//! **Invariant:** the first socket is bound without `SO_REUSEPORT`, so a second node on the port still fails to start.

use super::{LONG_HEADER_BIT, LONG_HEADER_ID_OFFSET, SHORT_HEADER_ID_OFFSET};
use nix::{
    libc::{sock_filter, sock_fprog},
    sys::socket::{setsockopt, sockopt::AttachReusePortCbpf},
};
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use std::{io, net::UdpSocket};

/// Binds sockets like `first` to its address, until there are `count`. The kernel numbers them in that order.
pub(super) fn bind_beside(first: &UdpSocket, count: usize) -> io::Result<Vec<UdpSocket>> {
    let address = first.local_addr()?;
    let original = SockRef::from(first);
    original.set_reuse_port(true)?;

    let bind = |_| -> io::Result<UdpSocket> {
        let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
        if address.is_ipv6() {
            socket.set_only_v6(original.only_v6()?)?;
        }
        // Linux reports twice what it grants.
        socket.set_recv_buffer_size(original.recv_buffer_size()? / 2)?;
        socket.set_send_buffer_size(original.send_buffer_size()? / 2)?;
        socket.set_reuse_port(true)?;
        socket.bind(&address.into())?;
        Ok(socket.into())
    };
    let others = (1..count).map(bind).collect::<io::Result<_>>()?;

    if let Err(error) = steer(first, count) {
        tracing::warn!(%address, %error, "the kernel does not steer UDP packets, so threads forward them");
    }
    Ok(others)
}

/// Attaches [`endpoint_for`](super::endpoint_for), in classic BPF, to all sockets of the port.
fn steer(socket: &UdpSocket, count: usize) -> io::Result<()> {
    const LOAD_BYTE: u16 = 0x30;
    const SKIP_IF_BIT_SET: u16 = 0x45;
    const SKIP: u16 = 0x05;
    const MODULO: u16 = 0x94;
    const RETURN_VALUE: u16 = 0x16;

    let instruction = |code: u16, k: u32| sock_filter { code, jt: 0, jf: 0, k };
    let mut program = [
        instruction(LOAD_BYTE, 0),
        sock_filter { code: SKIP_IF_BIT_SET, jt: 2, jf: 0, k: LONG_HEADER_BIT.into() },
        instruction(LOAD_BYTE, SHORT_HEADER_ID_OFFSET.into()),
        instruction(SKIP, 1),
        instruction(LOAD_BYTE, LONG_HEADER_ID_OFFSET.into()),
        instruction(MODULO, u32::try_from(count).map_err(io::Error::other)?),
        instruction(RETURN_VALUE, 0),
    ];
    let len = u16::try_from(program.len()).map_err(io::Error::other)?;
    setsockopt(socket, AttachReusePortCbpf, &sock_fprog { len, filter: program.as_mut_ptr() }).map_err(io::Error::from)
}

#[cfg(test)]
mod tests {
    use super::{super::endpoint_for, *};
    use std::time::Duration;

    fn bind_group(count: usize) -> Vec<UdpSocket> {
        let sockets = super::super::share_port(UdpSocket::bind("127.0.0.1:0").unwrap(), count);
        assert_eq!(sockets.len(), count);
        sockets
    }

    #[test]
    fn port_with_several_sockets_cannot_be_bound_by_another_node() {
        let sockets = bind_group(4);
        let error = UdpSocket::bind(sockets[0].local_addr().unwrap()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }

    #[test]
    fn kernel_steers_each_datagram_to_the_socket_of_its_connection_id() {
        let sockets = bind_group(5);
        let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
        for id in 0..=u8::MAX {
            for datagram in [&[0x40, id, 9, 9, 9, 9, 9][..], &[0xc0, 9, 9, 9, 9, 8, id], &[0xc0, id]] {
                sender.send_to(datagram, sockets[0].local_addr().unwrap()).unwrap();

                let socket = &sockets[endpoint_for(datagram, sockets.len())];
                socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
                let mut buffer = [0; 16];
                let length = socket.recv(&mut buffer).unwrap();
                assert_eq!(&buffer[..length], datagram);
            }
        }
    }
}
