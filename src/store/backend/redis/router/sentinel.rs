//! Finds the current primary by polling all Sentinels, periodically and before each reconnect.
//!
//! A Sentinel that is cut off from the others keeps reporting the old primary. Each election raises
//! the *configuration epoch*, a number that is unrelated to the epochs of oncegate's partitions, so
//! the reply with the highest one wins. This detects a failover even while the old primary is still
//! reachable.

use std::{sync::Arc, time::Duration};

use oncegate_core::data_loss::new_store::MAX_RECONNECT_DELAY;
use redis::{ErrorKind, Pipeline, RedisError, Value, from_redis_value};
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};
use tokio_util::task::AbortOnDropHandle;

use super::discovery::{Discovery, PeerReply};
use crate::{
    store::{
        RedisEndpoint,
        backend::redis::{
            conn::{connect::ConnectOptions, errors},
            preflight::NodeError,
        },
        error::{Refusal, RefusalCause},
    },
    tls,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const _: () = assert!(POLL_INTERVAL.as_millis() <= MAX_RECONNECT_DELAY.as_millis());

/// A handle to the task that polls the Sentinels. Dropping it stops the task.
pub(crate) struct Sentinels {
    /// The primary's name in the Sentinel configuration.
    pub(super) master: String,
    latest: watch::Receiver<Result<RedisEndpoint, NodeError>>,
    refresh: Arc<Notify>,
    _task: AbortOnDropHandle<()>,
}

impl Sentinels {
    pub(crate) fn start(
        addresses: &[(String, u16)],
        master: &str,
        options: ConnectOptions,
    ) -> Self {
        let initial = NodeError::Unreachable("the Sentinels have not replied yet".to_owned());
        let (sender, latest) = watch::channel(Err(initial));
        let refresh = Arc::new(Notify::new());

        let discovery = Discovery::new(addresses, options);
        let polling = poll_sentinels(discovery, master.to_owned(), sender, Arc::clone(&refresh));
        let task = tokio::spawn(polling);

        Self {
            master: master.to_owned(),
            latest,
            refresh,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Triggers a poll and returns the primary.
    ///
    /// Each step of a poll has a time limit, so this wait needs none. Giving up earlier would let
    /// one slow Sentinel make a healthy primary count as unreachable, and be bypassed.
    pub(crate) async fn find_primary(&self) -> Result<RedisEndpoint, NodeError> {
        // `changed` below must wait for a result that is newer than this call.
        let mut latest = self.latest.clone();
        latest.mark_unchanged();
        self.refresh.notify_one();

        if latest.changed().await.is_err() {
            let text = "the Sentinels are no longer polled";
            return Err(NodeError::NotReady(text.into()));
        }
        latest.borrow().clone()
    }

    /// Waits until the Sentinels report a primary other than `current`.
    pub(crate) async fn wait_for_new_primary(&self, current: &RedisEndpoint) -> RedisEndpoint {
        let is_new_primary = |found: &Result<RedisEndpoint, NodeError>| {
            found.as_ref().is_ok_and(|primary| primary != current)
        };

        let mut latest = self.latest.clone();
        if let Ok(Ok(primary)) = latest.wait_for(is_new_primary).await.as_deref() {
            return primary.clone();
        }

        // The polling task has ended, so no change will ever be reported.
        std::future::pending().await
    }
}

async fn poll_sentinels(
    mut discovery: Discovery,
    master: String,
    latest: watch::Sender<Result<RedisEndpoint, NodeError>>,
    refresh: Arc<Notify>,
) {
    let query = primary_query(&master);
    loop {
        let replies = discovery.query_all(&query).await;
        let primary = select_primary(&master, replies);
        // Sending fails only if the handle has been dropped, which also stops this task.
        let _ = latest.send(primary);

        let _ = timeout(POLL_INTERVAL, refresh.notified()).await;
    }
}

pub(crate) fn primary_query(master: &str) -> Pipeline {
    let mut query = Pipeline::new();
    query
        .cmd("SENTINEL")
        .arg("GET-MASTER-ADDR-BY-NAME")
        .arg(master);
    query.cmd("SENTINEL").arg("MASTER").arg(master);
    query
}

struct ReportedPrimary {
    endpoint: RedisEndpoint,
    /// `config-epoch`, which increases with each election.
    epoch: u64,
}

struct FailedSentinel {
    sentinel: RedisEndpoint,
    error: NodeError,
}

/// Returns the most recently elected primary in the replies to [`primary_query`], or the most
/// actionable error if no Sentinel reports one.
pub(crate) fn select_primary(
    master: &str,
    replies: Vec<(RedisEndpoint, PeerReply)>,
) -> Result<RedisEndpoint, NodeError> {
    let mut newest: Option<ReportedPrimary> = None;
    let mut is_name_unknown = false;
    let mut failures = Vec::new();
    for (sentinel, reply) in replies {
        match parse_reply(reply) {
            Ok(Some(reported)) => {
                if newest
                    .as_ref()
                    .is_none_or(|known| reported.epoch > known.epoch)
                {
                    newest = Some(reported);
                }
            }
            Ok(None) => is_name_unknown = true,
            Err(error) => failures.push(FailedSentinel { sentinel, error }),
        }
    }

    if let Some(primary) = newest {
        return Ok(primary.endpoint);
    }
    if is_name_unknown {
        let text = format!(
            "the Sentinels have no primary called `{master}`: use a name from SENTINEL MASTERS in \
             store.url (redis+sentinel://HOST:PORT,…/NAME/DB)"
        );
        return Err(NodeError::Unusable(text.into()));
    }
    Err(most_actionable_error(&failures))
}

fn most_actionable_error(failures: &[FailedSentinel]) -> NodeError {
    let chosen = failures.iter().min_by_key(|failure| failure.error.rank());
    let Some(FailedSentinel { sentinel, error }) = chosen else {
        return NodeError::Unreachable("store.url lists no Sentinels".to_owned());
    };

    let context = match error {
        NodeError::Unusable(_) | NodeError::NotReady(_) => format!("Sentinel at {sentinel}"),
        NodeError::Unreachable(_) => format!("no Sentinel is reachable; {sentinel}"),
    };
    error.clone().context(&context)
}

/// Parses a reply to [`primary_query`]. Returns `None` if the Sentinel does not monitor this
/// primary.
fn parse_reply(reply: PeerReply) -> Result<Option<ReportedPrimary>, NodeError> {
    let classify = |error| classify_error(&error);
    let unexpected_reply = || NodeError::Unusable("unexpected reply to SENTINEL command".into());

    let mut results = reply.map_err(classify)?.into_iter();
    let (Some(address), Some(details)) = (results.next(), results.next()) else {
        return Err(unexpected_reply());
    };

    let address = address.map_err(classify)?;
    let endpoint = match from_redis_value::<Option<(String, u16)>>(address) {
        Ok(Some((host, port))) => RedisEndpoint::Tcp(host, port),
        Ok(None) => return Ok(None),
        Err(_) => return Err(unexpected_reply()),
    };

    let epoch = match details {
        Ok(details) => parse_epoch(details).unwrap_or(0),
        // A missing permission would hide the epoch in every poll. An outdated reply could then
        // win, so this is an error.
        Err(error) if error.code() == Some("NOPERM") => return Err(classify(error)),
        // The primary can be removed between the two commands. The epoch 0 ranks this reply lowest.
        Err(_) => 0,
    };
    Ok(Some(ReportedPrimary { endpoint, epoch }))
}

fn parse_epoch(reply: Value) -> Option<u64> {
    let details: Vec<String> = from_redis_value(reply).ok()?;
    detail(&details, "config-epoch")?.parse().ok()
}

/// Returns a field of the reply to `SENTINEL MASTER`, which alternates names and values.
pub(crate) fn detail<'a>(details: &'a [String], name: &str) -> Option<&'a str> {
    let name_index = details.iter().position(|field| field == name)?;
    details.get(name_index + 1).map(String::as_str)
}

/// Classifies a Sentinel error and adds a remedy. The result is `Unusable` if an operator must
/// change the configuration, `NotReady` at or near `maxclients`, and `Unreachable` otherwise.
fn classify_error(error: &RedisError) -> NodeError {
    if let Some(text) = tls::explain_error(error, "store.tls") {
        return NodeError::Unusable(text.into());
    }

    let error_text = error.detail().unwrap_or_default();
    let remedy = match error.code() {
        Some("NOAUTH") => "a password is required: set store.sentinel_auth = \"USER:PASSWORD\"",
        Some("NOPERM") => {
            "the user in store.sentinel_auth needs these permissions: \
             +sentinel|get-master-addr-by-name +sentinel|master"
        }
        Some("ERR") if error_text.starts_with("unknown command") => {
            "the server is not a Sentinel: check that store.url uses the Sentinel port, not the \
             Redis port"
        }
        Some("ERR") if error_text.contains("No such master") => {
            return NodeError::Unreachable("the Sentinel does not monitor this primary".to_owned());
        }
        Some("ERR") if error_text.starts_with(errors::TOO_MANY_CLIENTS) => {
            let text = "the Sentinel has too many clients: raise maxclients in its configuration";
            return NodeError::NotReady(Refusal::new(RefusalCause::TooManyConnections, text));
        }
        None if error.kind() == ErrorKind::Client => {
            return NodeError::NotReady(errors::describe(error).into());
        }
        Some("DENIED") => {
            "the Sentinel is in protected mode: set a password or `protected-mode no` in its \
             configuration"
        }
        Some(_) | None if errors::is_misconfiguration(error) => {
            let text = "the credentials in store.sentinel_auth were rejected";
            return NodeError::Unusable(Refusal::new(RefusalCause::Login, text));
        }
        Some(_) | None => return NodeError::Unreachable(errors::describe(error)),
    };
    NodeError::Unusable(remedy.into())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// Parses a RESP error line.
    fn error(line: &str) -> RedisError {
        match redis::parse_redis_value(format!("{line}\r\n").as_bytes()) {
            Ok(Value::ServerError(error)) => error.into(),
            other => panic!("{line}: {other:?}"),
        }
    }

    fn strings(texts: &[&str]) -> Value {
        let values = texts
            .iter()
            .map(|text| Value::BulkString(text.as_bytes().to_vec()));
        Value::Array(values.collect())
    }

    /// Returns the reply of a Sentinel that reports the primary at `port`, elected in `epoch`.
    fn reports(port: u16, epoch: u64) -> PeerReply {
        let address = strings(&["10.0.0.1", &port.to_string()]);
        let epoch = epoch.to_string();
        let details = strings(&["name", "mymaster", "config-epoch", &epoch, "quorum", "2"]);
        Ok(vec![Ok(address), Ok(details)])
    }

    fn unknown_name() -> PeerReply {
        let details = error("-ERR No such master with that name");
        Ok(vec![Ok(Value::Nil), Err(details)])
    }

    /// Returns the reply of a Sentinel that answers the first command with the error `line`.
    fn rejects(line: &str) -> PeerReply {
        Ok(vec![Err(error(line)), Ok(Value::Nil)])
    }

    fn dead() -> PeerReply {
        Err(std::io::Error::other("gone").into())
    }

    /// Returns the port of the primary that is selected from one reply per Sentinel.
    fn selected_port(replies: Vec<PeerReply>) -> Result<u16, NodeError> {
        let mut by_sentinel = Vec::new();
        for (index, reply) in replies.into_iter().enumerate() {
            let sentinel = RedisEndpoint::Tcp("s".to_owned(), index as u16);
            by_sentinel.push((sentinel, reply));
        }

        let primary = select_primary("mymaster", by_sentinel)?;

        let RedisEndpoint::Tcp(host, port) = primary else {
            panic!("{primary:?}")
        };
        assert_eq!(host, "10.0.0.1");
        Ok(port)
    }

    #[track_caller]
    fn assert_unusable(replies: Vec<PeerReply>, expected: &str) {
        match selected_port(replies) {
            Err(NodeError::Unusable(refusal)) => {
                assert!(refusal.message.contains(expected), "{refusal}");
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn highest_epoch_wins_in_any_order() {
        let old_port = 1;
        let new_port = 2;

        let replies = vec![
            reports(old_port, 3),
            reports(new_port, 4),
            reports(old_port, 3),
        ];
        assert_eq!(selected_port(replies), Ok(new_port));

        // Epochs are compared as numbers. As text, 9 would sort after 10.
        let replies = vec![reports(new_port, 10), reports(old_port, 9), dead()];
        assert_eq!(selected_port(replies), Ok(new_port));

        let replies = vec![dead(), unknown_name(), reports(old_port, 0)];
        assert_eq!(selected_port(replies), Ok(old_port));
    }

    #[test]
    fn misconfiguration_errors_name_the_fix() {
        let replies = vec![unknown_name(), unknown_name()];
        assert_unusable(replies, "no primary called `mymaster`");

        let no_password = rejects("-NOAUTH Authentication required.");
        assert_unusable(vec![no_password], "store.sentinel_auth");

        let failed_login = Err(error("-WRONGPASS invalid"));
        assert_unusable(vec![failed_login], "store.sentinel_auth");

        let no_permission = rejects("-NOPERM no");
        assert_unusable(vec![no_permission], "+sentinel|master");

        let plain_redis = rejects("-ERR unknown command 'SENTINEL'");
        assert_unusable(vec![plain_redis], "not a Sentinel");

        let malformed = Ok(vec![Ok(Value::Int(1)), Ok(Value::Nil)]);
        assert_unusable(vec![malformed], "unexpected reply to SENTINEL command");
    }

    #[test]
    fn sentinel_that_may_not_report_its_epoch_is_not_believed() {
        let hides_epoch = || {
            let address = strings(&["10.0.0.1", "1"]);
            Ok(vec![Ok(address), Err(error("-NOPERM no"))])
        };

        assert_unusable(vec![hides_epoch()], "+sentinel|master");
        assert_eq!(selected_port(vec![hides_epoch(), reports(2, 0)]), Ok(2));
    }

    #[test]
    fn connection_error_is_unreachable() {
        match selected_port(vec![dead()]) {
            Err(NodeError::Unreachable(text)) => assert!(text.contains("gone"), "{text}"),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn sentinel_that_replies_after_a_dropped_connection_is_not_unreachable() {
        let near_maxclients = Err((ErrorKind::Client, "it has closed a connection").into());

        let selected = selected_port(vec![dead(), near_maxclients]);

        assert_matches!(selected, Err(NodeError::NotReady(_)));
    }
}
