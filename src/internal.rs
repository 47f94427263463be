//! The items that the tests, benchmarks and fuzzers use, under the names of their modules. Not a public API.
//!
//! List only what they use: the compiler reports unused code only if it is not reachable from here.

pub mod app {
    pub use crate::app::{App, Workers, log};
}

pub mod config {
    pub use crate::config::{ConfigSource, Settings, Severity, parse, render, schema, to_json};
}

pub mod failpoint {
    #[cfg(any(test, feature = "failpoints"))]
    pub use crate::failpoint::{Defect, names};
}

pub mod idempotency {
    pub use crate::idempotency::{
        CallerTag, Claim, ClaimRequest, ClaimToken, Decision, Disposition, Expect, Fingerprint, HashKey,
        IdempotencyKey, Keyring, NotStored, Outcome, Policy, ProbePlan, Record, RecordId, RecordSlot, RecordSummary,
        Rejection, RequestHead, RouteName, State, StateKind, StoreFailure, StoreKey, StoreTime, StoredBody,
        StoredRecord, StoredResponse, SwapResult, UnknownReason, WallMillis, Write,
    };
    pub mod acquire {
        pub use crate::idempotency::protocol::acquire::{Acquire, Conditions, Event, ProbeOutcome, Step};
    }
    pub mod codec {
        pub use crate::idempotency::record::codec::{DecodeError, HEADER_LEN, decode, encode, response_offset};
    }
    pub mod decide {
        pub use crate::idempotency::protocol::decide::{LocalExecution, on_existing, on_outcome};
    }
    pub mod extract {
        pub use crate::idempotency::message::{FieldSource, Message};
    }
    pub mod policy {
        pub use crate::idempotency::policy::{BodyFormat, FingerprintRules, InFlight, KeyRules, OnUnknown};
    }
    pub mod probe {
        pub use crate::idempotency::{
            policy::probe_plan::ProbePath,
            probe::verdict::{ProbeResponse, Verdict},
        };
    }
    pub mod record {
        pub use crate::idempotency::record::UnknownReasonKind;
    }
    pub mod response {
        pub use crate::idempotency::record::response::{TRACE_LINK_HEADER, is_replayable};
    }
    pub mod stamp {
        pub use crate::idempotency::identity::stamp::{Insertion, Stamp};
    }
    pub mod swap {
        pub use crate::idempotency::protocol::swap::WriteKind;
    }
}

pub mod proxy {
    pub use crate::proxy::{ConfigSnapshot, IdempotencyStatus, ListenAddress, Proxy};
}

pub mod runtime {
    pub mod memory_budget {
        pub use crate::runtime::memory_budget::MemoryBudget;
    }
    pub mod shutdown {
        pub use crate::runtime::shutdown::{Phase, Shutdown};
    }
}

pub mod server {
    pub use crate::server::Server;
    pub mod listener {
        pub use crate::server::listener::Listener;
    }
}

pub mod store {
    pub use crate::store::{
        Backend, ClusterAddress, Credentials, Cursor, Health, IndexProgress, ListedRecord, LoadError, Location,
        OpenError, Page, RedisAddress, RedisEndpoint, Rotation, Settings, Store, StoreError, open, open_with_budget,
    };
    pub mod backend {
        pub use crate::store::backend::{Change, Part, Row, RowPage, Selection, When, Written};
    }
    pub mod memory {
        pub use crate::store::memory::MemoryBackend;
    }
    pub mod suspension {
        pub use crate::store::suspension::SuspendReason;
    }
    pub mod unresolved {
        pub use crate::store::unresolved::count;
    }
}

pub mod telemetry {
    pub mod metrics {
        pub use crate::telemetry::metrics::Metrics;
    }
    pub mod otlp {
        pub use crate::telemetry::otlp::Tracer;
    }
}

pub mod upstream {
    pub use crate::upstream::Upstream;
}
