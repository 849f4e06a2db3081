//! Makes one system call of a thread fail, or observes them all, whichever library issues it.
//!
//! A seccomp filter suspends the thread at each file operation, and the test decides whether the call proceeds; see
//! `seccomp_unotify(2)`. The filter ends with its thread, and with the processes that this has started.

#![expect(unsafe_code, reason = "seccomp's notifications have no safe wrapper without a C library")]

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::mpsc;

use libc::{c_long, sock_filter};

/// The calls that only read, and cannot fail for lack of disk space.
const READS: &[c_long] = &[libc::SYS_read, libc::SYS_pread64, libc::SYS_getdents64, libc::SYS_statx];
const WRITES: &[c_long] = &[
    libc::SYS_openat,
    libc::SYS_write,
    libc::SYS_writev,
    libc::SYS_pwrite64,
    libc::SYS_fsync,
    libc::SYS_fdatasync,
    libc::SYS_ftruncate,
    libc::SYS_mkdirat,
    libc::SYS_unlinkat,
    libc::SYS_renameat2,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_renameat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rename,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_open,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_mkdir,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_unlink,
];

/// Runs `work` on a new thread, whose file operation number `nth` fails with `errno`. Returns its result and the number
/// of the system call that failed; `None` if there were fewer operations.
///
/// # Errors
/// The system does not allow such a filter.
///
/// # Panics
/// `work` panics.
pub fn fail_call<T: Send>(nth: usize, errno: i32, work: impl FnOnce() -> T + Send) -> io::Result<(T, Option<i32>)> {
    let calls = if errno == libc::ENOSPC { WRITES.to_vec() } else { [READS, WRITES].concat() };
    let (mut count, mut failed) = (0, None);
    let decide = |call: &libc::seccomp_data| {
        count += 1;
        (count == nth + 1).then(|| failed = Some(call.nr)).map(|()| errno)
    };
    let done = supervise(&calls, decide, work)?;
    Ok((done.unwrap_or_else(|_| panic!("a panic after errno {errno} of call {nth}: {failed:?}")), failed))
}

/// Runs `work` on a new thread, and `observe` before each of its operations that may change a file. For a sync, that is
/// given the descriptor.
///
/// # Errors
/// The system does not allow such a filter.
///
/// # Panics
/// `work` panics.
pub fn observe_writes(mut observe: impl FnMut(Option<u64>), work: impl FnOnce() + Send) -> io::Result<()> {
    let decide = |call: &libc::seccomp_data| {
        observe([libc::SYS_fsync, libc::SYS_fdatasync].contains(&call.nr.into()).then_some(call.args[0]));
        None
    };
    supervise(WRITES, decide, work).map(|done| done.expect("the work does not panic"))
}

/// Runs `work` on a new thread. Each of its `calls` fails with the error number that `decide` returns, if any.
fn supervise<T: Send>(
    calls: &[c_long],
    mut decide: impl FnMut(&libc::seccomp_data) -> Option<i32>,
    work: impl FnOnce() -> T + Send,
) -> io::Result<std::thread::Result<T>> {
    let (sender, receiver) = mpsc::channel();
    std::thread::scope(|scope| {
        let worker = scope.spawn(move || {
            let listener = intercept(calls);
            let is_intercepted = listener.is_ok();
            sender.send(listener).expect("the test waits");
            is_intercepted.then(work)
        });
        let listener = receiver.recv().expect("the worker responds")?;
        while !worker.is_finished() {
            if let Some(call) = receive(&listener) {
                respond(&listener, &call, decide(&call.data));
            }
        }
        // From here on its calls fail instead of waiting.
        drop(listener);
        Ok(worker.join().map(|done| done.expect("the work ran")))
    })
}

/// Suspends the current thread at each of `calls`, until the returned descriptor has received a response.
pub(crate) fn intercept(calls: &[c_long]) -> io::Result<OwnedFd> {
    let instruction = |code: u32, jt: usize, k: u32| sock_filter { code: code as u16, jt: jt as u8, jf: 0, k };
    // The number of the call is the first word of the filter's input.
    let mut filter = vec![instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0)];
    let jump =
        |(at, call): (usize, &c_long)| instruction(libc::BPF_JMP | libc::BPF_JEQ, calls.len() - at, *call as u32);
    filter.extend(calls.iter().enumerate().map(jump));
    filter.extend([libc::SECCOMP_RET_ALLOW, libc::SECCOMP_RET_USER_NOTIF].map(|k| instruction(libc::BPF_RET, 0, k)));
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    rustix::thread::set_no_new_privs(true)?;
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
    // SAFETY: the kernel copies the program, which outlives the call.
    match unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program) } {
        -1 => Err(io::Error::last_os_error()),
        // SAFETY: the call has returned a new descriptor.
        descriptor => Ok(unsafe { OwnedFd::from_raw_fd(descriptor as i32) }),
    }
}

/// Whether any thread still has the filter.
pub(crate) fn has_users(listener: &OwnedFd) -> bool {
    let mut poll = libc::pollfd { fd: listener.as_raw_fd(), events: 0, revents: 0 };
    // SAFETY: the structure consists of integers, and is the one that the call expects.
    unsafe { libc::poll(&raw mut poll, 1, 0) };
    poll.revents & libc::POLLHUP == 0
}

/// The next call, if one is made within a few milliseconds.
pub(crate) fn receive(listener: &OwnedFd) -> Option<libc::seccomp_notif> {
    let mut poll = libc::pollfd { fd: listener.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    // SAFETY: both structures consist of integers, and are those that the calls expect.
    unsafe {
        let mut call: libc::seccomp_notif = std::mem::zeroed();
        let is_ready = libc::poll(&raw mut poll, 1, 5) == 1 && poll.revents & libc::POLLIN != 0;
        (is_ready && libc::ioctl(poll.fd, libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut call) == 0).then_some(call)
    }
}

/// Lets a call proceed, or fails it with `errno`.
pub(crate) fn respond(listener: &OwnedFd, call: &libc::seccomp_notif, errno: Option<i32>) {
    let flags = if errno.is_some() { 0 } else { libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32 };
    let mut response = libc::seccomp_notif_resp { id: call.id, val: 0, error: -errno.unwrap_or(0), flags };
    // SAFETY: the structure is the one that the request expects.
    let sent = unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw mut response) };
    let error = io::Error::last_os_error();
    // A signal may have ended the call meanwhile.
    assert!(sent == 0 || error.kind() == io::ErrorKind::NotFound, "{error}");
}
