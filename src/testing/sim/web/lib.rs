//! Exports `Playground` to the page in this folder. `scripts/site` builds both.

use std::cell::RefCell;
use std::ffi::{CString, c_char};

use quorate_base::NodeId;
use quorate_sim::playground::Playground;

thread_local! {
    static PLAYGROUND: RefCell<Option<Playground>> = const { RefCell::new(None) };
    static VIEW: RefCell<CString> = RefCell::default();
}

/// Runs the command that a letter names, and returns the cluster as JSON. The text is valid until
/// the next call.
// SAFETY: no other symbol has this name.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_command(letter: u8, a: u32, b: u32) -> *const c_char {
    if letter == b'n' {
        PLAYGROUND.set(Some(Playground::new(a.into(), b as u8)));
    }
    PLAYGROUND.with_borrow_mut(|playground| {
        let playground = playground.as_mut().expect("the first command is `n`");
        let node = NodeId(a as u8);
        match letter {
            b't' => playground.advance_to(a.into()),
            b'w' => playground.write(node, b),
            b'k' => playground.toggle_process(node),
            b'c' => playground.toggle_link(node, NodeId(b as u8)),
            b'd' => playground.damage(node),
            _ => {}
        }
        VIEW.set(CString::new(playground.view().to_string()).expect("JSON contains no zero byte"));
    });
    VIEW.with_borrow(|view| view.as_ptr())
}
