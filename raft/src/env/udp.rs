//! UDP sockets of real nodes.
//!
//! **Invariant:** a socket registers for writability only after a send found the buffer full. tokio's sockets always
//! do, so each packet that a peer on the same host reads causes a needless wake-up of its sender.
//! **Invariant:** only persistent receive errors reach QUIC, which treats any error as the end of the socket.

use super::LogLimiter;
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
struct AsyncSocket {
    io: AsyncFd<std::net::UdpSocket>,
    state: UdpSocketState,
    /// Whether the last send found the buffer full.
    send_buffer_full: AtomicBool,
    /// Number of consecutive receives that have failed.
    consecutive_failures: AtomicU32,
    /// Back-off before the next receive.
    retry_delay: Mutex<Option<Pin<Box<Sleep>>>>,
    failure_log: LogLimiter,
}

/// Number of failed receives that are retried without a delay: each attempt clears one pending error of the socket.
const IMMEDIATE_RETRIES: u32 = 8;
/// Delay between retries after the first `IMMEDIATE_RETRIES`, since the system may be short of memory.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Number of consecutive failed receives after which the error is passed to QUIC: about five seconds of retries, after
/// which the connections are gone anyway.
const RETRIES_MAX: u32 = 500;

pub(super) fn wrap(socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
    Ok(new_socket(socket)?)
}

fn new_socket(socket: std::net::UdpSocket) -> io::Result<Arc<AsyncSocket>> {
    socket.set_nonblocking(true)?;
    let state = UdpSocketState::new((&socket).into())?;
    let io = register(socket, Interest::READABLE)?;
    Ok(Arc::new(AsyncSocket {
        io,
        state,
        send_buffer_full: AtomicBool::new(false),
        consecutive_failures: AtomicU32::new(0),
        retry_delay: Mutex::default(),
        failure_log: LogLimiter::default(),
    }))
}

#[expect(
    deprecated,
    reason = "the replacement is unsafe only because some types change their descriptor; a std socket does not"
)]
fn register(socket: std::net::UdpSocket, interest: Interest) -> io::Result<AsyncFd<std::net::UdpSocket>> {
    AsyncFd::with_interest(socket, interest)
}

impl AsyncSocket {
    /// Waits for space in the send buffer. A `duplicate` of the descriptor is registered, so that the main one never
    /// reports writability.
    async fn wait_writable(self: Arc<Self>, duplicate: io::Result<std::net::UdpSocket>) -> io::Result<()> {
        match duplicate.and_then(|socket| register(socket, Interest::WRITABLE)) {
            Ok(socket) => drop(socket.writable().await?),
            // Out of file descriptors. On an error quinn would stop driving the connection without closing it.
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
        self.send_buffer_full.store(false, Relaxed);
        Ok(())
    }

    /// Counts a failed receive, sets the back-off, and returns whether to retry.
    fn should_retry(&self, error: &io::Error) -> bool {
        let failures = self.consecutive_failures.fetch_add(1, Relaxed);
        if let Some(count) = self.failure_log.record() {
            tracing::warn!(%error, count, "failed to receive from UDP socket; retrying");
        }
        if failures >= IMMEDIATE_RETRIES {
            *self.retry_delay() = Some(Box::pin(tokio::time::sleep(RETRY_DELAY)));
        }
        failures < RETRIES_MAX
    }

    fn retry_delay(&self) -> MutexGuard<'_, Option<Pin<Box<Sleep>>>> {
        self.retry_delay.lock()
    }

    fn poll_retry_delay(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut delay = self.retry_delay();
        if let Some(sleep) = &mut *delay {
            ready!(sleep.as_mut().poll(cx));
        }
        *delay = None;
        Poll::Ready(())
    }
}

impl AsyncUdpSocket for AsyncSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritablePoller { socket: self, wait: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let sent = self.state.send(self.io.get_ref().into(), transmit);
        if sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            self.send_buffer_full.store(true, Relaxed);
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
            if self.consecutive_failures.load(Relaxed) > 0 {
                ready!(self.poll_retry_delay(cx));
            }

            let mut ready = ready!(self.io.poll_read_ready(cx))?;
            let received = self.state.recv(self.io.get_ref().into(), bufs, meta);
            if let Err(error) = &received
                && error.kind() != io::ErrorKind::WouldBlock
            {
                if self.should_retry(error) {
                    continue;
                }
                return Poll::Ready(received);
            }

            if self.consecutive_failures.load(Relaxed) > 0 {
                self.consecutive_failures.store(0, Relaxed);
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
struct WritablePoller {
    socket: Arc<AsyncSocket>,
    wait: Option<Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>>,
}

impl fmt::Debug for WritablePoller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WritablePoller")
    }
}

impl UdpPoller for WritablePoller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.wait.is_none() {
            if !self.socket.send_buffer_full.load(Relaxed) {
                return Poll::Ready(Ok(()));
            }
            self.wait = Some(Box::pin(self.socket.clone().wait_writable(self.socket.io.get_ref().try_clone())));
        }
        let writable = self.wait.as_mut().map_or(Poll::Ready(Ok(())), |wait| wait.as_mut().poll(cx));
        if writable.is_ready() {
            self.wait = None;
        }
        writable
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{future::poll_fn, net::UdpSocket};

    /// Time-out for a test's waits, far above the expected time so that a slow machine does not fail the test.
    const TIMEOUT: Duration = Duration::from_secs(60);

    fn socket() -> Arc<AsyncSocket> {
        new_socket(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap()
    }

    #[tokio::test]
    async fn udp_socket_receives_all_datagrams_of_a_burst() {
        let from = socket();
        let to = socket();
        let destination = to.local_addr().unwrap();
        let transmit = Transmit { destination, ecn: None, contents: &[7; 1200], segment_size: None, src_ip: None };
        let mut buffers = vec![vec![0; 65_536]; 4];

        for round in 0..200 {
            let sent = 1 + round % 9;
            let mut received = 0;
            for _ in 0..sent {
                from.try_send(&transmit).unwrap();
            }

            while received < sent {
                let mut metas = [RecvMeta::default(); 4];
                let mut slices: Vec<IoSliceMut<'_>> = buffers.iter_mut().map(|b| IoSliceMut::new(b)).collect();
                let read = poll_fn(|cx| to.poll_recv(cx, &mut slices, &mut metas));
                let count =
                    tokio::time::timeout(TIMEOUT, read).await.expect("timed out waiting for a datagram").unwrap();
                received += metas[..count].iter().map(|meta| meta.len / meta.stride).sum::<usize>();
            }
        }
    }

    /// A socket connected to another peer refuses the datagram; the sender gets that as an error of its next receive.
    #[tokio::test]
    async fn udp_socket_receives_next_datagram_after_a_connection_refused_error() {
        let other = UdpSocket::bind("127.0.0.1:0").unwrap();
        let peer = UdpSocket::bind("127.0.0.1:0").unwrap();
        peer.connect(other.local_addr().unwrap()).unwrap();
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.connect(peer.local_addr().unwrap()).unwrap();
        socket.send(b"refused").unwrap();
        peer.connect(socket.local_addr().unwrap()).unwrap();
        peer.send(b"taken").unwrap();

        let socket = new_socket(socket).unwrap();
        let mut buffer = vec![0; 65_536];
        let mut slices = [IoSliceMut::new(&mut buffer)];
        let mut metas = [RecvMeta::default()];
        let read = poll_fn(|cx| socket.poll_recv(cx, &mut slices, &mut metas));
        assert_eq!(tokio::time::timeout(TIMEOUT, read).await.expect("timed out waiting for a datagram").unwrap(), 1);
        assert_eq!((metas[0].len, socket.failure_log.count()), (5, 1));
    }

    #[tokio::test]
    async fn waiting_for_writable_udp_socket_succeeds_when_file_descriptors_are_exhausted() {
        let socket = socket();
        socket.send_buffer_full.store(true, Relaxed);
        socket.clone().wait_writable(Err(rustix::io::Errno::MFILE.into())).await.unwrap();
        assert!(!socket.send_buffer_full.load(Relaxed), "the next send must be attempted");
    }

    /// A loopback interface never fills the send buffer, so the test fakes a full one.
    #[tokio::test]
    async fn udp_senders_wait_until_socket_is_writable_when_send_buffer_is_full() {
        let socket = socket();
        let mut pollers = [(); 2].map(|()| socket.clone().create_io_poller());
        poll_fn(|cx| pollers[0].as_mut().poll_writable(cx)).await.unwrap();

        for _ in 0..3 {
            socket.send_buffer_full.store(true, Relaxed);
            for poller in &mut pollers {
                assert!(poll_fn(|cx| Poll::Ready(poller.as_mut().poll_writable(cx))).await.is_pending());
            }
            for poller in &mut pollers {
                let writable = tokio::time::timeout(TIMEOUT, poll_fn(|cx| poller.as_mut().poll_writable(cx)));
                writable.await.expect("timed out waiting for writability").unwrap();
            }
        }
    }
}
