//! The items that the tests, benchmarks and fuzzers use, by top-level module. Not a public API.
//!
//! List only what they use: the compiler reports unused code only if it is not reachable from here.

pub mod app {
    pub use crate::app::{App, Workers, log};
}

pub mod config {
    pub use crate::config::{ConfigSource, Settings, parse, render, schema, to_json};
}

pub mod failpoint {
    #[cfg(any(test, feature = "failpoints"))]
    pub use crate::failpoint::{Defect, names};
}

pub mod proxy {
    pub use crate::{
        answer::IdempotencyStatus,
        proxy::{ConfigSnapshot, ListenAddress, Proxy},
    };
}

pub mod runtime {
    pub use crate::runtime::{
        memory_budget::MemoryBudget,
        shutdown::{Phase, Shutdown},
    };
}

pub mod server {
    pub use crate::server::{Server, listener::Listener};
}

pub mod store {
    pub use crate::store::{
        Backend, BusyReason, ClusterAddress, Credentials, Cursor, Health, IndexProgress,
        ListedRecord, LoadError, Location, OpenError, Page, RedisAddress, RedisEndpoint, Rotation,
        Settings, Store, StoreError,
        backend::{
            Change, MarkCopy, Part, Row, RowPage, Selection, When, Written, memory::MemoryBackend,
        },
        checks::suspension::SuspendReason,
        open, open_with_budget,
    };
    pub mod unresolved {
        pub use crate::store::checks::unresolved::count;
    }
}

pub mod telemetry {
    pub use crate::telemetry::{metrics::Metrics, otlp::Tracer};
}

pub mod upstream {
    pub use crate::upstream::Upstream;
}
