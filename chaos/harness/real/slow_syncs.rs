//! Delays the syncs of a node from outside its process, without privileges.
//!
//! The node inherits a seccomp filter that suspends each `fsync`, `fdatasync` and `syncfs` and notifies this process,
//! which lets the call continue after the delay. See `seccomp_unotify(2)`.

use parking_lot::Mutex;
use std::{io, sync::Arc, thread, time::Duration};
use tokio::runtime::Handle;

/// The time that is added to each sync of one node. Clones share it.
#[derive(Clone, Default)]
pub struct SyncDelay(Arc<Mutex<Duration>>);

impl SyncDelay {
    /// Applies from the next sync on.
    pub fn set(&self, delay: Duration) {
        *self.0.lock() = delay;
    }

    /// Runs `action`, and applies the delay to the processes that it starts.
    pub fn apply_to<T: Send>(&self, action: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        let runtime = Handle::current();
        let filtered = || {
            let _context = runtime.enter();
            let listener = Arc::new(sys::Listener::install()?);
            io::Result::Ok((listener, action()?))
        };
        // A filter cannot be removed, so it gets a thread of its own.
        let joined = thread::scope(|scope| scope.spawn(filtered).join());
        let (listener, result) = joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;

        let this = self.clone();
        thread::Builder::new().name("slow-syncs".into()).spawn(move || this.serve(&listener, &runtime))?;
        Ok(result)
    }

    fn serve(&self, listener: &Arc<sys::Listener>, runtime: &Handle) {
        while let Some(call) = listener.next_call() {
            let delay = *self.0.lock();
            if delay.is_zero() {
                listener.resume(call);
                continue;
            }

            let listener = listener.clone();
            runtime.spawn(async move {
                tokio::time::sleep(delay).await;
                listener.resume(call);
            });
        }
    }
}

#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "rustix has no seccomp")]
mod sys {
    use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W};
    use std::{
        io,
        os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd},
    };

    /// Receives the syncs of a thread and of the processes that it starts.
    pub(super) struct Listener(OwnedFd);

    #[allow(clippy::cast_possible_truncation, reason = "opcodes, call numbers, flags and descriptors are small")]
    impl Listener {
        /// Installs the filter in the calling thread.
        pub(super) fn install() -> io::Result<Self> {
            let instruction = |code: u32, k, jt| libc::sock_filter { code: code as u16, jt, jf: 0, k };
            let skip_if = |call: libc::c_long, count| instruction(BPF_JMP | BPF_JEQ, call as u32, count);
            let mut filter = [
                // Loads the number of the system call.
                instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0),
                skip_if(libc::SYS_fsync, 3),
                skip_if(libc::SYS_fdatasync, 2),
                skip_if(libc::SYS_syncfs, 1),
                instruction(BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
                instruction(BPF_RET, libc::SECCOMP_RET_USER_NOTIF, 0),
            ];
            let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };

            rustix::thread::set_no_new_privs(true)?;
            // The second flag has no effect here, but kernels that are too old to resume a call reject it.
            let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_TSYNC_ESRCH;
            // SAFETY: `program` and `filter` outlive the call, which copies them.
            match unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program) }
            {
                ..0 => Err(io::Error::last_os_error()),
                // SAFETY: the descriptor is new, and has no other owner.
                descriptor => Ok(Self(unsafe { OwnedFd::from_raw_fd(descriptor as i32) })),
            }
        }

        /// Waits for a sync and returns its id; `None` once all processes with the filter have exited.
        pub(super) fn next_call(&self) -> Option<u64> {
            let fd = self.0.as_raw_fd();
            loop {
                let mut poll = libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
                // SAFETY: the pointer is to one `pollfd`.
                unsafe { libc::poll(&raw mut poll, 1, -1) };
                if poll.revents & libc::POLLHUP != 0 {
                    return None;
                }

                // SAFETY: the struct consists of integers, and is the one that this request fills.
                unsafe {
                    let mut call: libc::seccomp_notif = std::mem::zeroed();
                    // This fails if a signal has interrupted the sync, which the node then repeats.
                    if poll.revents == libc::POLLIN
                        && libc::ioctl(fd, libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut call) == 0
                    {
                        return Some(call.id);
                    }
                }
            }
        }

        /// Lets a sync continue, unless it was interrupted or its process was killed.
        pub(super) fn resume(&self, id: u64) {
            let flags = libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32;
            let mut response = libc::seccomp_notif_resp { id, val: 0, error: 0, flags };
            // SAFETY: the struct is the one that this request reads.
            unsafe { libc::ioctl(self.0.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw mut response) };
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod sys {
    use std::io;

    pub(super) enum Listener {}

    impl Listener {
        pub(super) fn install() -> io::Result<Self> {
            Err(io::ErrorKind::Unsupported.into())
        }

        pub(super) fn next_call(&self) -> Option<u64> {
            None
        }

        pub(super) fn resume(&self, _id: u64) {}
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use tokio::{process::Command, time::timeout};

    #[tokio::test]
    async fn sync_delay_suspends_every_kind_of_sync_until_it_has_passed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let sync = |flag: &str, duration| {
            let delay = SyncDelay::default();
            delay.set(duration);
            delay.apply_to(|| Command::new("sync").arg(flag).arg(file.path()).kill_on_drop(true).spawn()).unwrap()
        };

        for flag in ["--", "--data", "--file-system"] {
            let mut child = sync(flag, Duration::from_secs(3_600));
            assert!(timeout(Duration::from_millis(200), child.wait()).await.is_err(), "sync {flag} was not delayed");
        }
        for delay_ms in [0, 1] {
            assert!(sync("--data", Duration::from_millis(delay_ms)).wait().await.unwrap().success());
        }
    }
}
