//! Fails a test if a task in its own process panics. Tokio catches such a panic, so a failed
//! assertion in a task that nobody awaits would otherwise go unnoticed.

use std::{
    panic,
    sync::{Mutex, Once},
    thread,
};

/// The name of the thread of each panic so far. The test harness names a thread after its test.
static PANICKED: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Panics when dropped, if a thread with the name of the one that created it has panicked since.
pub struct PanicCheck {
    thread_name: String,
    earlier_panics: usize,
}

impl PanicCheck {
    pub fn new() -> Self {
        static INSTALL_HOOK: Once = Once::new();
        INSTALL_HOOK.call_once(|| {
            let print = panic::take_hook();
            panic::set_hook(Box::new(move |info| {
                PANICKED.lock().unwrap().push(current_thread_name());
                print(info);
            }));
        });

        Self {
            thread_name: current_thread_name(),
            earlier_panics: PANICKED.lock().unwrap().len(),
        }
    }

    /// Returns a multi-threaded runtime whose tasks this check covers too.
    pub fn runtime(&self) -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .thread_name(&self.thread_name)
            .build()
            .unwrap()
    }
}

impl Drop for PanicCheck {
    fn drop(&mut self) {
        let has_panicked =
            PANICKED.lock().unwrap()[self.earlier_panics..].contains(&self.thread_name);

        if !thread::panicking() {
            assert!(!has_panicked, "a task of this test panicked");
        }
    }
}

fn current_thread_name() -> String {
    thread::current().name().unwrap_or_default().to_owned()
}
