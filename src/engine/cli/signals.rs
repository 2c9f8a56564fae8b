//! Lets a command stop cleanly on a signal.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// Returns a flag that is set when one of `signals` arrives. These signals no longer end the
/// process.
pub fn register_flag(signals: &[libc::c_int]) -> io::Result<Arc<AtomicBool>> {
    let flag = Arc::new(AtomicBool::new(false));
    for signal in signals {
        signal_hook::flag::register(*signal, flag.clone())?;
    }
    Ok(flag)
}
