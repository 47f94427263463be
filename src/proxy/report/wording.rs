//! What the report says about each fault.
//!
//! A remedy must be safe on a system in use: none may lose records, or send requests past oncegate.

use std::time::Duration;

use crate::{fault::Fault, runtime::descriptors};

pub(super) fn duration_text(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..60 => format!("{seconds} s"),
        seconds => format!("{} min", seconds / 60),
    }
}

/// Returns the words that follow the name of the fault's party.
pub(super) fn title(fault: Fault, has_ended: bool) -> String {
    let tense = |present, past| if has_ended { past } else { present };
    let (was, are) = (tense("", "was "), tense("are", "were"));
    let (answers, gets) = (tense("answers", "answered"), tense("gets", "got"));
    let (fails, finds) = (tense("fails", "failed"), tense("finds", "found"));

    match fault {
        Fault::KeyMissing => format!("requests without a key {are} refused"),
        Fault::KeyReused => format!("keys {are} reused for other requests"),
        Fault::CallerUnknown => format!("requests without a login {are} refused"),
        Fault::CallerChanged => format!("retries with another credential {are} refused"),
        Fault::InvalidRequest => format!("invalid requests {are} refused"),
        Fault::RequestTooLarge => format!("requests {are} too large"),
        Fault::UploadStalled => format!("uploads {are} too slow"),
        Fault::TooManyNewKeys => format!("new keys {are} sent too quickly"),

        Fault::Unrouted => {
            let protects = tense("protects", "protected");
            format!("requests had a key, and no route {protects} their path")
        }
        Fault::LookupMisconfigured(status) if status.is_success() => {
            format!("the configured lookup {finds} no ID")
        }
        Fault::LookupMisconfigured(status) => {
            format!("the configured lookup {gets} a {}", status.as_str())
        }
        Fault::WrongEncryptionKey => format!("{fails} to decrypt records"),
        Fault::Loop => format!("{gets} its own requests back"),
        Fault::OutOfMemory => format!("{was}out of memory for bodies"),
        Fault::OutOfDescriptors => format!("{was}out of file descriptors"),
        Fault::Interrupted => format!("executions {are} interrupted"),

        Fault::StoreUnreachable | Fault::ApiUnreachable => format!("{was}unreachable"),
        Fault::StoreSlow | Fault::ApiSlow => format!("{was}slow to answer"),
        Fault::StoreFilling => format!("{was}filling up"),
        Fault::StoreFull => format!("{was}full"),
        Fault::StoreSuspended => format!("new keys {are} suspended"),
        Fault::StoreError => format!("{fails} to read or write records"),
        Fault::Unrecorded => format!("{fails} to store outcomes in time"),

        Fault::ResponseLost => format!("{fails} to finish its answers"),
        Fault::StoredServerError(status) => {
            format!("{answers} {}, and these are stored", status.as_str())
        }
        Fault::ServerError(status) => format!("{answers} {}", status.as_str()),
        Fault::LookupFailed(status) => format!("{answers} {} to the lookup", status.as_str()),
        Fault::LookupUnanswered => format!("{fails} to answer the lookup"),
        Fault::NoSigningKeys => format!("its JWT keys {are} unavailable"),
    }
}

/// Returns whether the title covers several causes, so that the log's phrase adds to it.
pub(super) fn is_general(fault: Fault) -> bool {
    matches!(
        fault,
        Fault::CallerUnknown
            | Fault::InvalidRequest
            | Fault::Interrupted
            | Fault::StoreSlow
            | Fault::StoreSuspended
            | Fault::StoreError
            | Fault::ApiSlow
            | Fault::ResponseLost
    )
}

pub(super) fn remedy(fault: Fault) -> &'static str {
    match fault {
        Fault::KeyMissing => {
            "have them send a key where `key.sources` reads it (docs/guides/write-a-client.md)"
        }
        Fault::KeyReused => {
            "have them make one key for each operation, and repeat its request unchanged"
        }
        Fault::CallerUnknown => {
            "if these users are logged in, see docs/troubleshooting.md#caller-unknown"
        }
        Fault::CallerChanged => "see docs/troubleshooting.md#caller-changed",
        Fault::InvalidRequest | Fault::UploadStalled => "find these clients in the access log",
        Fault::RequestTooLarge => "if these requests are legitimate, raise `max_request_body`",
        Fault::TooManyNewKeys => {
            "if this traffic is legitimate, raise `limits.new_keys_per_caller`"
        }

        Fault::Unrouted => {
            "check each route's `path`; if paths have no secrets, `log.path = true` logs them"
        }
        Fault::LookupMisconfigured(status) if status.is_success() => {
            "in oncegate's file, correct `forward_auth.identity`; on a route that has records, \
             read docs/guides/configuration-changes.md first"
        }
        Fault::LookupMisconfigured(_) => {
            "in oncegate's file, correct the path of `forward_auth.request` or `replay.authorize`; \
             on a route that has records, read docs/guides/configuration-changes.md first"
        }
        Fault::WrongEncryptionKey => {
            "give every instance the same keys, including the old ones (docs/guides/encryption.md)"
        }
        Fault::Loop => "make `upstream.url` lead to the API, and not back to oncegate",
        Fault::OutOfMemory => {
            "raise `limits.body_memory` if there is memory to spare (docs/guides/overload.md)"
        }
        Fault::OutOfDescriptors => descriptors::REMEDY,
        Fault::Interrupted => "see oncegate's log, and resolve the unknown outcomes",

        Fault::StoreUnreachable => {
            "see the store's log, and run `oncegate doctor`; it must come back with its data"
        }
        Fault::StoreSlow | Fault::Unrecorded => {
            "check the store's disk and load, and run `oncegate doctor`"
        }
        Fault::StoreFilling | Fault::StoreFull => {
            "for Redis, raise `maxmemory` with `CONFIG SET` and in its configuration; otherwise, \
             raise `store.max_size` or add disk space"
        }
        Fault::StoreSuspended | Fault::StoreError => {
            "run `oncegate doctor`, and see docs/troubleshooting.md#store-unavailable"
        }

        Fault::ApiUnreachable => {
            "see the API's log, or run `oncegate doctor` to test `upstream.url`"
        }
        Fault::ApiSlow => "find out what the API waits for, such as its database",
        Fault::StoredServerError(_) => {
            "see the API's log; a retry gets the same error (docs/guides/server-errors.md)"
        }
        Fault::ResponseLost | Fault::ServerError(_) => "see the API's log",
        Fault::LookupFailed(_) | Fault::LookupUnanswered => {
            "see the API's log for the endpoint that tells oncegate who the caller is"
        }
        Fault::NoSigningKeys => "check the server behind `jwt.jwks`; oncegate's log has the error",
    }
}
