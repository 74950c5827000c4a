//! Reading length-prefixed frames from the socket, allocating only as bytes arrive. The bytes are first reserved in one
//! of the node's memory pools, of which each connection may hold only a share.

use super::{
    answer::{Call, Ended},
    apis::{PRODUCE, frame_bytes_max},
};
use crate::{
    limits,
    quota::Pools,
    runtime::{BytePermit, BytePool},
};
use bytes::{BufMut, BytesMut};
use std::{io, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncReadExt, BufReader},
    time::timeout,
};

/// Bytes of a request's first fields: API key, version and correlation id.
const HEAD_BYTES: usize = 8;
/// Largest step by which a frame's buffer grows, so that memory follows the bytes received.
const STEP_BYTES: usize = 256 << 10;
/// Bytes reserved from a pool at a time, enough for nearly any frame in one step: connections that each hold a part of
/// what they need would block one another.
const ROOM_BYTES: usize = limits::BATCH_BYTES_MAX as usize + (64 << 10);
/// Bytes of a frame that must arrive before more pool memory is reserved, so that a length prefix alone holds almost
/// none.
const FIRST_BYTES: usize = 4 << 10;
/// Interval at which a connection that has used up its share of a pool tries again.
const SHARE_AGAIN: Duration = Duration::from_millis(5);
/// Longest wait for the first request of a new connection.
const FIRST_WAIT_MAX: Duration = Duration::from_secs(10);
/// Longest idle time between two requests: the default of Kafka's `connections.max.idle.ms`.
const IDLE_MAX: Duration = Duration::from_secs(600);
/// Longest wait for the next bytes of a partly received frame.
const BYTES_WAIT_MAX: Duration = Duration::from_secs(30);
/// Longest wait for capacity in a frame's pool. Meanwhile the socket's buffers fill up, which slows the client.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(10);

/// Reader of a connection's request frames.
pub(super) struct Frames<R> {
    from: BufReader<R>,
    pools: Pools,
    is_first: bool,
}

impl<R: AsyncRead + Unpin> Frames<R> {
    pub(super) fn new(from: R, pools: Pools) -> Self {
        Self { from: BufReader::with_capacity(4 << 10, from), pools, is_first: true }
    }

    /// Reads the next request.
    pub(super) async fn next(&mut self) -> Result<Call, Ended> {
        let wait = if self.is_first { FIRST_WAIT_MAX } else { IDLE_MAX };
        let len = match timeout(wait, self.from.read_i32()).await {
            Ok(Ok(len)) => len,
            Ok(Err(error)) => return Err(gone(&error)),
            Err(_) => return Err(format!("idle timeout: no request for {} s", wait.as_secs()).into()),
        };
        let len =
            usize::try_from(len).ok().filter(|len| (HEAD_BYTES..=limits::FRAME_BODY_BYTES_MAX as usize).contains(len));
        let len = len.ok_or("invalid frame length")?;

        let mut bytes = BytesMut::with_capacity(HEAD_BYTES);
        self.fill(&mut bytes, HEAD_BYTES).await?;
        let field = |at: usize| i16::from_be_bytes([bytes[at], bytes[at + 1]]);
        let key = field(0);
        let version = field(2);
        let correlation = i32::from_be_bytes([bytes[4], bytes[5], bytes[6], bytes[7]]);

        let max = frame_bytes_max(key, version) as usize;
        if len > max {
            return Err(format!("request with API key {key} is too large: {len} bytes (max {max})").into());
        }

        let pool = if key == PRODUCE { self.pools.produce.clone() } else { self.pools.control.clone() };
        let mut permit = room(&pool, len.min(FIRST_BYTES), 0).await?;
        self.fill(&mut bytes, len.min(FIRST_BYTES)).await?;
        while bytes.len() < len {
            let step = (len - bytes.len()).min(STEP_BYTES);
            if bytes.len() + step > usize::try_from(permit.bytes()).unwrap_or(usize::MAX) {
                let more = room(&pool, (len - bytes.len()).min(ROOM_BYTES), permit.bytes()).await?;
                permit.merge(more);
            }
            let end = bytes.len() + step;
            self.fill(&mut bytes, end).await?;
        }

        self.is_first = false;
        Ok(Call { key, version, correlation, frame: bytes.freeze(), permit })
    }

    /// Reads from the socket until `bytes` is `end` bytes long.
    async fn fill(&mut self, bytes: &mut BytesMut, end: usize) -> Result<(), Ended> {
        bytes.reserve(end - bytes.len());
        while bytes.len() < end {
            let left = end - bytes.len();
            match timeout(BYTES_WAIT_MAX, self.from.read_buf(&mut (&mut *bytes).limit(left))).await {
                Ok(Ok(0)) => return Err("connection closed by client in the middle of a frame".into()),
                Ok(Ok(_)) => {}
                Ok(Err(error)) => return Err(gone(&error)),
                Err(_) => return Err("timed out reading the rest of a frame".into()),
            }
        }
        Ok(())
    }
}

fn gone(error: &io::Error) -> Ended {
    format!("failed to read request: {error}").into()
}

/// Reserves `bytes` of the pool for a frame that holds `held` bytes of the pool already.
async fn room(pool: &BytePool, bytes: usize, held: u64) -> Result<BytePermit, Ended> {
    let taken = async {
        loop {
            match pool.take(bytes as u64) {
                Ok(permit) => return permit,
                // The pool's wait queue ignores shares, so only a connection's oldest request may join it.
                Err(_) if pool.taken() <= held => return pool.wait(bytes as u64).await,
                Err(_) => tokio::time::sleep(SHARE_AGAIN).await,
            }
        }
    };
    let waited = timeout(ROOM_WAIT_MAX, taken).await;
    waited.map_err(|_| "timed out waiting for memory in the request pool".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config;
    use futures_util::future::join;
    use tokio::io::AsyncWriteExt;

    #[tokio::test(start_paused = true)]
    async fn only_a_served_request_beyond_the_handshake_may_be_large() {
        for (key, version, is_read) in
            [(18, 3, false), (36, 1, false), (200, 0, false), (0, 0, false), (0, 3, true), (3, 1, true)]
        {
            let mut frame = vec![0_u8; 4 + 0x1_0001];
            frame[..8].copy_from_slice(&[0, 1, 0, 1, 0, key, 0, version]);
            let mut frames = Frames::new(&frame[..], Pools::new(&config::Pools::default()));
            assert_eq!(frames.next().await.is_ok(), is_read, "API key {key}, version {version}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_length_that_no_request_has_is_refused_before_more_bytes_come() {
        let (mut client, there) = tokio::io::duplex(64);
        client.write_u32(limits::FRAME_BODY_BYTES_MAX + 1).await.unwrap();
        let Ended(why) = Frames::new(there, Pools::new(&config::Pools::default())).next().await.err().unwrap();
        assert_eq!(why, "invalid frame length");
    }

    #[tokio::test(start_paused = true)]
    async fn a_first_produce_takes_room_only_as_its_bytes_come() {
        let pools = Pools::new(&config::Pools::default());
        for (sent, most) in [(HEAD_BYTES, FIRST_BYTES), (3 << 20, (3 << 20) + ROOM_BYTES)] {
            let (mut client, there) = tokio::io::duplex(4 << 20);
            let mut begun = vec![0; sent];
            begun[3] = 3;
            client.write_u32(limits::FRAME_BODY_BYTES_MAX).await.unwrap();
            client.write_all(&begun).await.unwrap();

            let taken = async {
                tokio::time::sleep(BYTES_WAIT_MAX / 2).await;
                usize::try_from(pools.produce.taken()).unwrap()
            };
            let (call, taken) = join(Frames::new(there, pools.of_connection()).next(), taken).await;
            assert!(call.is_err() && (sent..=most).contains(&taken), "{taken} bytes for {sent}");
            assert_eq!(pools.produce.taken(), 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_connection_does_not_fill_a_pool_by_a_length_or_by_pipelining() {
        let pools = Pools::new(&config::Pools::default());
        let mut frame = vec![0; 4 + (1 << 20)];
        frame[..6].copy_from_slice(&[0, 0x10, 0, 0, 0, 3]);

        let (mut client, there) = tokio::io::duplex(64);
        client.write_all(&frame[..12]).await.unwrap();
        let mut frames = Frames::new(there, pools.of_connection());
        let (_, taken) = join(frames.next(), async { pools.control.taken() }).await;
        assert_eq!(taken, FIRST_BYTES as u64);

        let sent = frame.repeat(8);
        let mut frames = Frames::new(&sent[..], pools.of_connection());
        let mut calls = Vec::new();
        while let Ok(call) = frames.next().await {
            calls.push(call);
        }
        assert_eq!(calls.len(), 4, "one connection may hold half of the pool");
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_fill_the_pool_together_do_not_wait_for_each_other() {
        const LEN: usize = 1 << 20;
        let pools = Pools::new(&config::Pools { produce_bytes: 3 << 19, ..config::Pools::default() });

        let read = |pools: Pools| async move {
            let (mut client, there) = tokio::io::duplex(64 << 10);
            let mut frames = Frames::new(there, pools);
            let sent = async {
                client.write_i32(i32::try_from(LEN).unwrap()).await.unwrap();
                // Produce of version 3.
                client.write_all(&[0, 0, 0, 3]).await.unwrap();
                client.write_all(&vec![0; LEN - 4]).await.unwrap();
                std::future::pending().await
            };
            tokio::select! {
                call = frames.next() => call.map(|call| call.frame.len()),
                ended = sent => ended,
            }
        };

        let (one, other) = join(read(pools.clone()), read(pools.clone())).await;
        assert_eq!((one.unwrap(), other.unwrap()), (LEN, LEN));
        assert_eq!(pools.produce.taken(), 0);
    }
}
