//! A seccomp filter that blocks io_uring, as container runtimes do by default. It also blocks
//! `epoll_pwait2`, to mimic an older container runtime or kernel.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

const BLOCKED_SYSCALLS: [libc::c_long; 4] = [
    libc::SYS_io_uring_setup,
    libc::SYS_io_uring_enter,
    libc::SYS_io_uring_register,
    libc::SYS_epoll_pwait2,
];

/// Blocks io_uring for the command and its child processes.
pub fn forbid_io_uring(command: &mut Command) -> &mut Command {
    let instruction = |code: u32, jt, k| libc::sock_filter { code: code as u16, jt, jf: 0, k };
    // Loads the system call number.
    let mut filter = vec![instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0)];
    for (index, call) in BLOCKED_SYSCALLS.iter().enumerate() {
        // The distance to the instruction that returns EPERM.
        let jump = (BLOCKED_SYSCALLS.len() - index) as u8;
        filter.push(instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, jump, *call as u32));
    }
    filter.push(instruction(libc::BPF_RET | libc::BPF_K, 0, libc::SECCOMP_RET_ALLOW));
    filter.push(instruction(
        libc::BPF_RET | libc::BPF_K,
        0,
        libc::SECCOMP_RET_ERRNO | libc::EPERM as u32,
    ));
    let install = move || {
        let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
        // SAFETY: `program` and the filter that it points to outlive both system calls.
        let has_failed = unsafe {
            libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0
                || libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program)
                    != 0
        };
        if has_failed { Err(io::Error::last_os_error()) } else { Ok(()) }
    };
    // SAFETY: the closure only makes system calls, so it may run between fork and exec.
    unsafe { command.pre_exec(install) }
}
