//! The socket of one endpoint in a group, which forwards the datagrams of other endpoints to them.

use super::endpoint_for;
use parking_lot::Mutex;
use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit},
};
use std::{
    collections::VecDeque,
    fmt,
    io::{self, IoSliceMut},
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

/// Maximum bytes that wait for one endpoint. Further datagrams are dropped, as by a full socket buffer.
const FORWARDED_BYTES_MAX: usize = 4 << 20;
/// Maximum bytes that receive offload merges into one buffer.
const MERGED_BYTES_MAX: usize = 64 << 10;

pub(super) struct GroupSocket {
    index: usize,
    socket: Arc<dyn AsyncUdpSocket>,
    /// Whether this endpoint receives from `socket`; otherwise it only sends on it.
    owns_socket: bool,
    /// The forwarded datagrams of each endpoint.
    queues: Arc<[Mutex<Queue>]>,
    payload_bytes_max: usize,
}

type Datagram = (RecvMeta, Vec<u8>);

#[derive(Default)]
struct Queue {
    datagrams: VecDeque<Datagram>,
    bytes: usize,
    receiver: Option<Waker>,
}

impl GroupSocket {
    /// Returns the sockets of `count` endpoints. Those that have none in `sockets` send on the first.
    pub(super) fn group(sockets: &[Arc<dyn AsyncUdpSocket>], count: usize, payload_bytes_max: usize) -> Vec<Self> {
        let queues: Arc<[Mutex<Queue>]> = (0..count).map(|_| Mutex::default()).collect();
        let member = |index: usize| GroupSocket {
            index,
            socket: sockets.get(index).unwrap_or(&sockets[0]).clone(),
            owns_socket: index < sockets.len(),
            queues: queues.clone(),
            payload_bytes_max,
        };
        (0..count).map(member).collect()
    }

    /// Moves forwarded datagrams into `bufs`, and returns their number. The next one to be forwarded wakes `waker`.
    fn take_forwarded(&self, waker: &Waker, bufs: &mut [IoSliceMut<'_>], metas: &mut [RecvMeta]) -> usize {
        let mut queue = self.queues[self.index].lock();
        let mut count = 0;
        for (buf, meta) in bufs.iter_mut().zip(metas) {
            let Some((received, datagram)) = queue.datagrams.pop_front() else { break };
            queue.bytes -= queued_size(&datagram);
            let len = datagram.len().min(buf.len());
            buf[..len].copy_from_slice(&datagram[..len]);
            *meta = received;
            (meta.len, meta.stride) = (len, len);
            count += 1;
        }
        if !queue.receiver.as_ref().is_some_and(|receiver| receiver.will_wake(waker)) {
            queue.receiver = Some(waker.clone());
        }
        count
    }

    /// Forwards the datagrams of other endpoints in a received buffer, and closes the gaps. It may be left empty.
    fn keep_own(&self, buf: &mut [u8], meta: &mut RecvMeta) {
        let mut kept = 0;
        for start in (0..meta.len).step_by(meta.stride.max(1)) {
            let end = meta.len.min(start + meta.stride);
            let endpoint = endpoint_for(&buf[start..end], self.queues.len());
            if endpoint != self.index {
                self.forward(endpoint, *meta, &buf[start..end]);
                continue;
            }
            if kept < start {
                buf.copy_within(start..end, kept);
            }
            kept += end - start;
        }
        meta.len = kept;
    }

    fn forward(&self, endpoint: usize, meta: RecvMeta, datagram: &[u8]) {
        let mut queue = self.queues[endpoint].lock();
        if queue.bytes + queued_size(datagram) > FORWARDED_BYTES_MAX {
            return;
        }
        queue.bytes += queued_size(datagram);
        queue.datagrams.push_back((meta, datagram.to_vec()));
        let receiver = queue.receiver.take();
        drop(queue);

        if let Some(receiver) = receiver {
            receiver.wake();
        }
    }
}

fn queued_size(datagram: &[u8]) -> usize {
    size_of::<Datagram>() + datagram.len()
}

impl fmt::Debug for GroupSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "endpoint {} on {:?}", self.index, self.socket)
    }
}

impl AsyncUdpSocket for GroupSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.socket.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.socket.try_send(transmit)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        // Half of the buffers are left to the socket, so that neither source starves the other.
        let half = bufs.len().div_ceil(2);
        let mut count = self.take_forwarded(cx.waker(), &mut bufs[..half], metas);

        let bufs = &mut bufs[count..];
        let metas = &mut metas[count..];
        if self.owns_socket
            && !bufs.is_empty()
            && let Poll::Ready(received) = self.socket.poll_recv(cx, bufs, metas)?
        {
            for (buf, meta) in bufs.iter_mut().zip(metas).take(received) {
                self.keep_own(buf, meta);
            }
            count += received;
        }
        if count == 0 { Poll::Pending } else { Poll::Ready(Ok(count)) }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments()
    }

    /// quinn gives each of its buffers room for this many of the largest datagrams: 13 MB per endpoint without a limit.
    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments().min(MERGED_BYTES_MAX.div_ceil(self.payload_bytes_max))
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{future::poll_fn, net::UdpSocket, time::Duration};

    /// Returns the sockets of two endpoints that share one socket of the system.
    fn group() -> Vec<GroupSocket> {
        let socket = crate::env::udp::wrap(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap();
        GroupSocket::group(&[socket], 2, 1200)
    }

    async fn receive(socket: &GroupSocket) -> Vec<u8> {
        let mut buffer = [0; 1200];
        let mut bufs = [IoSliceMut::new(&mut buffer)];
        let mut metas = [RecvMeta::default()];
        let read = poll_fn(|cx| socket.poll_recv(cx, &mut bufs, &mut metas));
        tokio::time::timeout(Duration::from_secs(60), read).await.unwrap().unwrap();
        bufs[0][..metas[0].len].to_vec()
    }

    #[tokio::test]
    async fn datagram_that_arrives_at_the_wrong_socket_reaches_only_its_own_endpoint() {
        let group = group();
        let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
        sender.send_to(&[0x40, 3, 7], group[0].local_addr().unwrap()).unwrap();
        let received = tokio::join!(receive(&group[1]), receive(&group[0]));
        assert_eq!(received, (vec![0x40, 3, 7], Vec::new()));
    }

    #[tokio::test]
    async fn merged_datagrams_of_several_connections_are_separated() {
        let group = group();
        let mut merged = [0x40, 1, 10, 0x40, 0, 11, 0x40, 1, 12, 0x40, 2];
        let mut meta = RecvMeta::default();
        (meta.len, meta.stride) = (merged.len(), 3);
        group[0].keep_own(&mut merged, &mut meta);

        assert_eq!(merged[..meta.len], [0x40, 0, 11, 0x40, 2]);
        assert_eq!(receive(&group[1]).await, [0x40, 1, 10]);
        assert_eq!(receive(&group[1]).await, [0x40, 1, 12]);
    }

    #[tokio::test]
    async fn datagrams_for_a_stalled_endpoint_are_dropped_beyond_a_limit() {
        let group = group();
        let datagram = [0; 1200];
        for _ in 0..10_000 {
            group[0].forward(1, RecvMeta::default(), &datagram);
        }
        assert_eq!(group[1].queues[1].lock().datagrams.len(), FORWARDED_BYTES_MAX / queued_size(&datagram));
    }
}
