//! Tests for which wake-ups are delivered and which are discarded.

use std::{
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
};

use bytes::Bytes;

use super::*;

#[test]
fn last_frame_does_not_wake_connection() {
    let (task, relay) = connection();
    assert!(poll(&mut TestBody { remaining: 1, on_first_frame: callback(move || relay.wake()) }).is_ready());
    assert_eq!(task.woken(), 0);
}

#[test]
fn self_wake_is_delivered_only_to_other_task() {
    for (reader, woken) in [(Reader::OtherTask, 1), (Reader::ConnectionTask, 0)] {
        let (task, relay) = connection();
        let reader_waker = relay.clone();
        let mut body = TestBody { remaining: 1, on_first_frame: callback(move || relay.wake()) };
        assert!(poll_frame(Pin::new(&mut body), &mut Context::from_waker(&reader_waker), reader).is_ready());
        assert_eq!(task.woken(), woken, "{reader:?}");
    }
}

#[test]
fn non_final_frame_wakes_connection() {
    let (task, relay) = connection();
    assert!(poll(&mut TestBody { remaining: 2, on_first_frame: callback(move || relay.wake()) }).is_ready());
    assert_eq!(task.woken(), 1);
}

#[test]
fn multiple_connections_are_all_woken() {
    let ((first, one), (second, other)) = (connection(), connection());
    let on_first_frame = move || {
        one.wake();
        other.wake();
    };
    assert!(poll(&mut TestBody { remaining: 2, on_first_frame: callback(on_first_frame) }).is_ready());
    assert_eq!((first.woken(), second.woken()), (1, 1));
}

#[test]
fn wake_from_other_thread_is_delivered() {
    let (task, relay) = connection();
    let on_first_frame = move || thread::spawn(|| relay.wake()).join().expect("waker thread does not panic");
    assert!(poll(&mut TestBody { remaining: 1, on_first_frame: callback(on_first_frame) }).is_ready());
    assert_eq!(task.woken(), 1);
}

#[test]
fn wakes_are_delivered_after_body_panics() {
    let (task, relay) = connection();
    let mut body = TestBody { remaining: 1, on_first_frame: callback(|| panic!("the body is broken")) };
    assert!(catch_unwind(AssertUnwindSafe(|| poll(&mut body))).is_err());
    relay.wake_by_ref();
    relay.wake();
    assert_eq!(task.woken(), 2);
}

#[test]
fn moved_connection_wakes_new_task() {
    let waker = Arc::new(Mutex::new(None::<Waker>));
    let captured = Arc::clone(&waker);
    let mut filter = WakeFilter::new(poll_fn(move |cx: &mut Context<'_>| {
        *captured.lock().expect("lock is not poisoned") = Some(cx.waker().clone());
        Poll::<()>::Pending
    }));
    let tasks = [Task::default(), Task::default()].map(Arc::new);
    for task in &tasks {
        let task = Waker::from(Arc::clone(task));
        assert!(Pin::new(&mut filter).poll(&mut Context::from_waker(&task)).is_pending());
    }
    waker.lock().expect("lock is not poisoned").take().expect("polled").wake();
    assert_eq!(tasks.map(|task| task.woken()), [0, 1]);
}

/// A task that counts its wake-ups.
#[derive(Default)]
struct Task(AtomicUsize);

impl Task {
    fn woken(&self) -> usize {
        self.0.load(SeqCst)
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, SeqCst);
    }
}

/// Returns a task and the relay waker that its connection would receive.
fn connection() -> (Arc<Task>, Waker) {
    let task = Arc::new(Task::default());
    let mut filter = WakeFilter::new(poll_fn(|cx: &mut Context<'_>| Poll::Ready(cx.waker().clone())));
    let waker = Waker::from(Arc::clone(&task));
    let Poll::Ready(relay) = Pin::new(&mut filter).poll(&mut Context::from_waker(&waker)) else { unreachable!() };
    (task, relay)
}

fn callback(on_first_frame: impl FnOnce() + 'static) -> Option<Box<dyn FnOnce()>> {
    Some(Box::new(on_first_frame))
}

/// A body that runs a callback when its first frame is read.
struct TestBody {
    remaining: usize,
    on_first_frame: Option<Box<dyn FnOnce()>>,
}

impl Body for TestBody {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if let Some(on_first_frame) = self.on_first_frame.take() {
            on_first_frame();
        }
        self.remaining -= 1;
        Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(b"part")))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining == 0
    }
}

fn poll(body: &mut TestBody) -> Poll<NextFrame<TestBody>> {
    poll_frame(Pin::new(body), &mut Context::from_waker(Waker::noop()), Reader::OtherTask)
}
