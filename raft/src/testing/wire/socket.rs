//! Simulated sockets for quinn: they send at once and receive at each datagram's arrival time.

use super::{IncarnationId, Wire};
use parking_lot::Mutex;
use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit},
};
use std::{
    fmt,
    io::{self, IoSliceMut},
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};
use tokio::time::{Instant, Sleep};

/// Maximum number of datagrams in one send call, as with segmentation offload (GSO) on Linux.
const GSO_SEGMENTS_MAX: usize = 10;

struct SimSocket {
    wire: Wire,
    incarnation: IncarnationId,
    address: SocketAddr,
    /// Timer for the arrival of the next datagram.
    sleep: Mutex<Pin<Box<Sleep>>>,
}

pub(super) fn new(wire: Wire, incarnation: IncarnationId, address: SocketAddr) -> Arc<dyn AsyncUdpSocket> {
    let sleep = Mutex::new(Box::pin(tokio::time::sleep_until(Instant::now())));
    Arc::new(SimSocket { wire, incarnation, address, sleep })
}

impl fmt::Debug for SimSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimSocket({})", self.address)
    }
}

impl Drop for SimSocket {
    fn drop(&mut self) {
        let mut state = self.wire.state();
        if state.sockets.get(&self.address).is_some_and(|socket| socket.incarnation == self.incarnation) {
            state.sockets.remove(&self.address);
        }
    }
}

impl AsyncUdpSocket for SimSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let now = Instant::now();
        let mut state = self.wire.state();
        let size = transmit.segment_size.unwrap_or(transmit.contents.len()).max(1);
        for datagram in transmit.contents.chunks(size) {
            state.send(now, self.incarnation, self.address, transmit.destination, (datagram, transmit.ecn));
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let now = Instant::now();
            let mut state = self.wire.state();
            if !state.is_alive(self.address.ip(), self.incarnation) {
                return Poll::Pending;
            }
            if state.sockets.get(&self.address).is_some_and(|socket| socket.broken) {
                return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
            }

            let mut count = 0;
            for (buf, meta) in bufs.iter_mut().zip(meta.iter_mut()) {
                let Some(datagram) = state.take_arrived(now, self.address) else { break };
                let len = datagram.bytes.len().min(buf.len());
                buf[..len].copy_from_slice(&datagram.bytes[..len]);
                *meta = RecvMeta::default();
                (meta.addr, meta.len, meta.stride) = (datagram.from, len, len);
                (meta.ecn, meta.dst_ip) = (datagram.ecn, Some(self.address.ip()));
                count += 1;
            }
            if count > 0 {
                return Poll::Ready(Ok(count));
            }

            let next = state.next_arrival(self.address);
            if let Some(socket) = state.sockets.get_mut(&self.address) {
                socket.waker = Some(cx.waker().clone());
            }
            drop(state);

            let Some(next) = next else { return Poll::Pending };
            let mut sleep = self.sleep.lock();
            sleep.as_mut().reset(next);
            if sleep.as_mut().poll(cx).is_pending() {
                return Poll::Pending;
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn max_transmit_segments(&self) -> usize {
        GSO_SEGMENTS_MAX
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

/// A poller that always reports the socket writable.
#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
