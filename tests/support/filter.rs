//! Forbids io_uring, as container runtimes do by default. Like an older runtime or kernel, it also refuses `epoll_pwait2`.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

const CALLS: [libc::c_long; 4] =
    [libc::SYS_io_uring_setup, libc::SYS_io_uring_enter, libc::SYS_io_uring_register, libc::SYS_epoll_pwait2];

/// The command, and all that it starts, cannot use io_uring.
pub fn forbid_io_uring(command: &mut Command) -> &mut Command {
    let step = |code: u32, jt, k| libc::sock_filter { code: code as u16, jt, jf: 0, k };
    let mut filter = vec![step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0)]; // Loads the system call number.
    for (nth, call) in CALLS.iter().enumerate() {
        let past = (CALLS.len() - nth) as u8; // The jump distance to the instruction that refuses the call.
        filter.push(step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, past, *call as u32));
    }
    filter.push(step(libc::BPF_RET | libc::BPF_K, 0, libc::SECCOMP_RET_ALLOW));
    filter.push(step(libc::BPF_RET | libc::BPF_K, 0, libc::SECCOMP_RET_ERRNO | libc::EPERM as u32));
    let install = move || {
        let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
        // SAFETY: two system calls on memory that lives until they return.
        let refused = unsafe {
            libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0
                || libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) != 0
        };
        if refused { Err(io::Error::last_os_error()) } else { Ok(()) }
    };
    // SAFETY: between fork and exec it makes system calls only.
    unsafe { command.pre_exec(install) }
}
