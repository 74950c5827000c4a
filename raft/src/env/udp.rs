//! UDP sockets of real nodes.
//!
//! **Invariant:** a socket registers for writability only after a send found the buffer full. tokio's sockets always
//! do, so each packet that a peer on the same host reads causes a needless wake-up of its sender.
//! **Invariant:** only persistent receive errors reach QUIC, which treats any error as the end of the socket.

use super::Seldom;
use parking_lot::{Mutex, MutexGuard};
use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit, UdpSocketState},
};
use std::{
    fmt,
    io::{self, IoSliceMut},
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::{Interest, unix::AsyncFd},
    time::Sleep,
};

/// A UDP socket for quinn. Must be created and used on the runtime that drives it.
#[derive(Debug)]
struct Socket {
    io: AsyncFd<std::net::UdpSocket>,
    state: UdpSocketState,
    /// Whether the last send found the buffer full.
    full: AtomicBool,
    /// Number of consecutive receives that have failed.
    failed: AtomicU32,
    /// Back-off before the next receive.
    pause: Mutex<Option<Pin<Box<Sleep>>>>,
    failures: Seldom,
}

/// Number of failed receives that are retried without a delay: each attempt clears one pending error of the socket.
const TRIES_AT_ONCE: u32 = 8;
/// Delay between retries after the first `IMMEDIATE_RETRIES`, since the system may be short of memory.
const TRY_AGAIN: Duration = Duration::from_millis(10);
/// Number of consecutive failed receives after which the error is passed to QUIC: about five seconds of retries, after
/// which the connections are gone anyway.
const TRIES_MAX: u32 = 500;

pub(super) fn wrap(socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
    Ok(new(socket)?)
}

fn new(socket: std::net::UdpSocket) -> io::Result<Arc<Socket>> {
    socket.set_nonblocking(true)?;
    let state = UdpSocketState::new((&socket).into())?;
    let io = registered(socket, Interest::READABLE)?;
    Ok(Arc::new(Socket {
        io,
        state,
        full: AtomicBool::new(false),
        failed: AtomicU32::new(0),
        pause: Mutex::default(),
        failures: Seldom::default(),
    }))
}

#[expect(
    deprecated,
    reason = "the replacement is unsafe only because some types change their descriptor; a std socket does not"
)]
fn registered(socket: std::net::UdpSocket, interest: Interest) -> io::Result<AsyncFd<std::net::UdpSocket>> {
    AsyncFd::with_interest(socket, interest)
}

impl Socket {
    /// Waits for space in the send buffer. A `duplicate` of the descriptor is registered, so that the main one never
    /// reports writability.
    async fn room(self: Arc<Self>, duplicate: io::Result<std::net::UdpSocket>) -> io::Result<()> {
        match duplicate.and_then(|socket| registered(socket, Interest::WRITABLE)) {
            Ok(socket) => drop(socket.writable().await?),
            // Out of file descriptors. On an error quinn would stop driving the connection without closing it.
            Err(_) => tokio::time::sleep(TRY_AGAIN).await,
        }
        self.full.store(false, Relaxed);
        Ok(())
    }

    /// Counts a failed receive, sets the back-off, and returns whether to retry.
    fn outlasts(&self, error: &io::Error) -> bool {
        let failed = self.failed.fetch_add(1, Relaxed);
        if let Some(count) = self.failures.note() {
            tracing::warn!(%error, count, "failed to receive from UDP socket; retrying");
        }
        if failed >= TRIES_AT_ONCE {
            *self.pause() = Some(Box::pin(tokio::time::sleep(TRY_AGAIN)));
        }
        failed < TRIES_MAX
    }

    fn pause(&self) -> MutexGuard<'_, Option<Pin<Box<Sleep>>>> {
        self.pause.lock()
    }

    fn poll_pause(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut pause = self.pause();
        if let Some(sleep) = &mut *pause {
            ready!(sleep.as_mut().poll(cx));
        }
        *pause = None;
        Poll::Ready(())
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Room { socket: self, wait: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let sent = self.state.send(self.io.get_ref().into(), transmit);
        if sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            self.full.store(true, Relaxed);
        }
        sent
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            if self.failed.load(Relaxed) > 0 {
                ready!(self.poll_pause(cx));
            }

            let mut ready = ready!(self.io.poll_read_ready(cx))?;
            let received = self.state.recv(self.io.get_ref().into(), bufs, meta);
            if let Err(error) = &received
                && error.kind() != io::ErrorKind::WouldBlock
            {
                if self.outlasts(error) {
                    continue;
                }
                return Poll::Ready(received);
            }

            if self.failed.load(Relaxed) > 0 {
                self.failed.store(0, Relaxed);
            }
            match received {
                Ok(count) => {
                    // Linux fills as many buffers as it can, so the socket is drained; the next datagram signals
                    // readiness again.
                    if cfg!(target_os = "linux") && count < bufs.len() {
                        ready.clear_ready();
                    }
                    return Poll::Ready(Ok(count));
                }
                Err(_) => ready.clear_ready(),
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.io.get_ref().local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

/// A connection's poller for space in the send buffer.
struct Room {
    socket: Arc<Socket>,
    wait: Option<Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>>,
}

impl fmt::Debug for Room {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WritablePoller")
    }
}

impl UdpPoller for Room {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.wait.is_none() {
            if !self.socket.full.load(Relaxed) {
                return Poll::Ready(Ok(()));
            }
            self.wait = Some(Box::pin(self.socket.clone().room(self.socket.io.get_ref().try_clone())));
        }
        let room = self.wait.as_mut().map_or(Poll::Ready(Ok(())), |wait| wait.as_mut().poll(cx));
        if room.is_ready() {
            self.wait = None;
        }
        room
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{future::poll_fn, net::UdpSocket};

    /// Time-out for a test's waits, far above the expected time so that a slow machine does not fail the test.
    const SOON: Duration = Duration::from_secs(60);

    fn socket() -> Arc<Socket> {
        new(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap()
    }

    #[tokio::test]
    async fn nothing_that_came_stays_unread_however_much_comes_at_once() {
        let from = socket();
        let to = socket();
        let destination = to.local_addr().unwrap();
        let transmit = Transmit { destination, ecn: None, contents: &[7; 1200], segment_size: None, src_ip: None };
        let mut buffers = vec![vec![0; 65_536]; 4];

        for round in 0..200 {
            let sent = 1 + round % 9;
            let mut came = 0;
            for _ in 0..sent {
                from.try_send(&transmit).unwrap();
            }

            while came < sent {
                let mut metas = [RecvMeta::default(); 4];
                let mut slices: Vec<IoSliceMut<'_>> = buffers.iter_mut().map(|b| IoSliceMut::new(b)).collect();
                let read = poll_fn(|cx| to.poll_recv(cx, &mut slices, &mut metas));
                let count = tokio::time::timeout(SOON, read).await.expect("timed out waiting for a datagram").unwrap();
                came += metas[..count].iter().map(|meta| meta.len / meta.stride).sum::<usize>();
            }
        }
    }

    /// A socket connected to another peer refuses the datagram; the sender gets that as an error of its next receive.
    #[tokio::test]
    async fn an_error_is_taken_off_the_socket_and_what_comes_next_is_received() {
        let other = UdpSocket::bind("127.0.0.1:0").unwrap();
        let peer = UdpSocket::bind("127.0.0.1:0").unwrap();
        peer.connect(other.local_addr().unwrap()).unwrap();
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.connect(peer.local_addr().unwrap()).unwrap();
        socket.send(b"refused").unwrap();
        peer.connect(socket.local_addr().unwrap()).unwrap();
        peer.send(b"taken").unwrap();

        let socket = new(socket).unwrap();
        let mut buffer = vec![0; 65_536];
        let mut slices = [IoSliceMut::new(&mut buffer)];
        let mut metas = [RecvMeta::default()];
        let read = poll_fn(|cx| socket.poll_recv(cx, &mut slices, &mut metas));
        assert_eq!(tokio::time::timeout(SOON, read).await.expect("timed out waiting for a datagram").unwrap(), 1);
        assert_eq!((metas[0].len, socket.failures.count()), (5, 1));
    }

    #[tokio::test]
    async fn a_lack_of_descriptors_does_not_end_a_connection_that_waits_for_room() {
        let socket = socket();
        socket.full.store(true, Relaxed);
        socket.clone().room(Err(rustix::io::Errno::MFILE.into())).await.unwrap();
        assert!(!socket.full.load(Relaxed), "the next send must be attempted");
    }

    /// A loopback interface never fills the send buffer, so the test fakes a full one.
    #[tokio::test]
    async fn who_found_no_room_waits_until_it_is_told_of_some() {
        let socket = socket();
        let mut rooms = [(); 2].map(|()| socket.clone().create_io_poller());
        poll_fn(|cx| rooms[0].as_mut().poll_writable(cx)).await.unwrap();

        for _ in 0..3 {
            socket.full.store(true, Relaxed);
            for room in &mut rooms {
                assert!(poll_fn(|cx| Poll::Ready(room.as_mut().poll_writable(cx))).await.is_pending());
            }
            for room in &mut rooms {
                let told = tokio::time::timeout(SOON, poll_fn(|cx| room.as_mut().poll_writable(cx)));
                told.await.expect("timed out waiting for writability").unwrap();
            }
        }
    }
}
