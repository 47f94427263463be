//! Finds the current primary by polling all Sentinels, periodically and before each reconnect.
//!
//! A partitioned Sentinel keeps reporting the old primary, so the reply with the highest
//! configuration epoch wins. This detects a failover even while the old primary is still reachable.

use std::{sync::Arc, time::Duration};

use redis::{Pipeline, RedisError, Value, from_redis_value};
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
    },
    tls,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A handle to the task that polls the Sentinels. Dropping it stops the task.
pub(crate) struct Sentinels {
    pub(super) master: String,
    /// The result of the latest poll.
    latest: watch::Receiver<Result<RedisEndpoint, NodeError>>,
    refresh: Arc<Notify>,
    _task: AbortOnDropHandle<()>,
}

impl Sentinels {
    /// Starts polling the Sentinels at `addresses` for the primary named `master`.
    pub(crate) fn start(
        addresses: &[(String, u16)],
        master: &str,
        options: ConnectOptions,
    ) -> Self {
        let initial = NodeError::Unreachable("the Sentinels have not replied yet".to_owned());
        let (sender, latest) = watch::channel(Err(initial));
        let refresh = Arc::new(Notify::new());
        let mut discovery = Discovery::new(addresses, options);
        let task_refresh = Arc::clone(&refresh);
        let name = master.to_owned();
        let task = tokio::spawn(async move {
            let query = primary_query(&name);
            loop {
                let _ = sender.send(select_primary(&name, discovery.query_all(&query).await));
                // Poll early if `find_primary` is waiting.
                let _ = timeout(POLL_INTERVAL, task_refresh.notified()).await;
            }
        });
        Self {
            master: master.to_owned(),
            latest,
            refresh,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Triggers a poll and returns the primary.
    pub(crate) async fn find_primary(
        &self,
        store_timeout: Duration,
    ) -> Result<RedisEndpoint, NodeError> {
        let mut latest = self.latest.clone();
        latest.mark_unchanged();
        self.refresh.notify_one();
        // A poll can take several timeouts: connecting, TLS, authentication and the query each have
        // their own.
        match timeout(store_timeout * 8, latest.changed()).await {
            Ok(Ok(())) => latest.borrow().clone(),
            Ok(Err(_)) | Err(_) => Err(NodeError::Unreachable(
                "no Sentinel replied within store.timeout".to_owned(),
            )),
        }
    }

    /// Waits until the Sentinels report a primary other than `current`.
    pub(crate) async fn wait_for_new_primary(&self, current: &RedisEndpoint) -> RedisEndpoint {
        let mut latest = self.latest.clone();
        if let Ok(Ok(primary)) = latest
            .wait_for(|found| found.as_ref().is_ok_and(|primary| primary != current))
            .await
            .as_deref()
        {
            return primary.clone();
        }
        // The polling task has ended, so no change will ever be reported.
        std::future::pending().await
    }
}

/// Returns a pipeline that queries the primary's address and details.
pub(crate) fn primary_query(master: &str) -> Pipeline {
    let mut query = Pipeline::new();
    query
        .cmd("SENTINEL")
        .arg("GET-MASTER-ADDR-BY-NAME")
        .arg(master);
    query.cmd("SENTINEL").arg("MASTER").arg(master);
    query
}

/// Returns the most recently elected primary (highest `config-epoch`), or the most actionable error
/// if no Sentinel reports one.
pub(crate) fn select_primary(
    master: &str,
    replies: Vec<(RedisEndpoint, PeerReply)>,
) -> Result<RedisEndpoint, NodeError> {
    let mut primary: Option<(u64, RedisEndpoint)> = None;
    let mut name_unknown = false;
    let mut errors = Vec::new();
    for (sentinel, reply) in replies {
        match reply
            .map_err(|error| classify_error(&error))
            .and_then(parse_reply)
        {
            Ok(Some((epoch, endpoint))) => {
                if primary.as_ref().is_none_or(|(highest, _)| epoch > *highest) {
                    primary = Some((epoch, endpoint));
                }
            }
            Ok(None) => name_unknown = true,
            Err(error) => errors.push((sentinel, error)),
        }
    }
    if let Some((_, endpoint)) = primary {
        return Ok(endpoint);
    }
    if name_unknown {
        return Err(NodeError::Unusable(format!(
            "the Sentinels have no primary called `{master}`: use a name from SENTINEL MASTERS in \
             store.url (redis+sentinel://HOST:PORT,…/NAME/DB)"
        )));
    }
    let unusable = errors
        .iter()
        .find(|(_, error)| matches!(error, NodeError::Unusable(_)));
    Err(match (unusable, errors.first()) {
        (Some((sentinel, error)), _) => error.clone().context(&format!("Sentinel at {sentinel}")),
        (None, Some((sentinel, error))) => error
            .clone()
            .context(&format!("no Sentinel is reachable; {sentinel}")),
        (None, None) => NodeError::Unreachable("store.url lists no Sentinels".to_owned()),
    })
}

/// Returns the primary's `config-epoch` and address in a reply, or `None` if the Sentinel does not
/// monitor this primary.
fn parse_reply(
    reply: Vec<Result<Value, RedisError>>,
) -> Result<Option<(u64, RedisEndpoint)>, NodeError> {
    let unexpected_reply =
        || NodeError::Unusable("unexpected reply to SENTINEL command".to_owned());
    let mut reply = reply.into_iter();
    let (Some(address), Some(details)) = (reply.next(), reply.next()) else {
        return Err(unexpected_reply());
    };
    let address: Option<(String, u16)> =
        from_redis_value(address.map_err(|error| classify_error(&error))?)
            .map_err(|_| unexpected_reply())?;
    let Some((host, port)) = address else {
        return Ok(None);
    };
    // The primary may have been removed between the two commands.
    let details: Vec<String> = details
        .ok()
        .and_then(|value| from_redis_value(value).ok())
        .unwrap_or_default();
    let epoch = detail(&details, "config-epoch")
        .and_then(|epoch| epoch.parse().ok())
        .unwrap_or(0);
    Ok(Some((epoch, RedisEndpoint::Tcp(host, port))))
}

/// Returns a field of the reply to `SENTINEL MASTER`, which alternates names and values.
pub(crate) fn detail<'a>(details: &'a [String], name: &str) -> Option<&'a str> {
    details
        .iter()
        .skip_while(|field| *field != name)
        .nth(1)
        .map(String::as_str)
}

/// Classifies a Sentinel error and adds a remedy.
fn classify_error(error: &RedisError) -> NodeError {
    if let Some(text) = tls::explain_error(error, "store.tls") {
        return NodeError::Unusable(text);
    }
    let detail = error.detail().unwrap_or_default();
    let remedy = match error.code() {
        Some("NOAUTH") => "a password is required: set store.sentinel_auth = \"USER:PASSWORD\"",
        Some("NOPERM") => {
            "the user in store.sentinel_auth needs these permissions: \
             +sentinel|get-master-addr-by-name +sentinel|master"
        }
        Some("ERR") if detail.starts_with("unknown command") => {
            "the server is not a Sentinel: check that store.url uses the Sentinel port, not the \
             Redis port"
        }
        Some("ERR") if detail.contains("No such master") => {
            return NodeError::Unreachable("the Sentinel does not monitor this primary".to_owned());
        }
        Some(_) | None if errors::is_misconfiguration(error) => {
            "the credentials in store.sentinel_auth were rejected"
        }
        Some(_) | None => return NodeError::Unreachable(error.to_string()),
    };
    NodeError::Unusable(remedy.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sentinel(port: u16) -> RedisEndpoint {
        RedisEndpoint::Tcp("s".to_owned(), port)
    }

    fn error(line: &str) -> RedisError {
        let Ok(Value::ServerError(error)) =
            redis::parse_redis_value(format!("{line}\r\n").as_bytes())
        else {
            panic!("{line}")
        };
        error.into()
    }

    fn reports(port: &str, epoch: &str) -> PeerReply {
        let texts = |texts: &[&str]| {
            Value::Array(
                texts
                    .iter()
                    .map(|text| Value::BulkString(text.as_bytes().to_vec()))
                    .collect(),
            )
        };
        Ok(vec![
            Ok(texts(&["10.0.0.1", port])),
            Ok(texts(&[
                "name",
                "mymaster",
                "config-epoch",
                epoch,
                "quorum",
                "2",
            ])),
        ])
    }

    fn unknown_name() -> PeerReply {
        Ok(vec![
            Ok(Value::Nil),
            Err(error("-ERR No such master with that name")),
        ])
    }

    fn selected_port(replies: Vec<PeerReply>) -> Result<u16, NodeError> {
        let replies = replies
            .into_iter()
            .enumerate()
            .map(|(index, reply)| (sentinel(index as u16), reply))
            .collect();
        select_primary("mymaster", replies).map(|endpoint| {
            let RedisEndpoint::Tcp(host, port) = endpoint else {
                panic!("{endpoint:?}")
            };
            assert_eq!(host, "10.0.0.1");
            port
        })
    }

    #[test]
    fn highest_epoch_wins_in_any_order() {
        let dead = || Err(std::io::Error::other("gone").into());
        assert_eq!(
            selected_port(vec![
                reports("1", "3"),
                reports("2", "4"),
                reports("1", "3")
            ]),
            Ok(2)
        );
        assert_eq!(
            selected_port(vec![reports("2", "10"), reports("1", "9"), dead()]),
            Ok(2)
        );
        assert_eq!(
            selected_port(vec![dead(), unknown_name(), reports("1", "0")]),
            Ok(1)
        );
    }

    #[test]
    fn misconfiguration_errors_name_the_fix() {
        let assert_unusable = |replies, expected: &str| match selected_port(replies) {
            Err(NodeError::Unusable(text)) => assert!(text.contains(expected), "{text}"),
            other => panic!("{other:?}"),
        };
        assert_unusable(
            vec![unknown_name(), unknown_name()],
            "no primary called `mymaster`",
        );
        assert_unusable(
            vec![Ok(vec![
                Err(error("-NOAUTH Authentication required.")),
                Ok(Value::Nil),
            ])],
            "store.sentinel_auth",
        );
        assert_unusable(
            vec![Err(error("-WRONGPASS invalid"))],
            "store.sentinel_auth",
        );
        assert_unusable(
            vec![Ok(vec![Err(error("-NOPERM no")), Ok(Value::Nil)])],
            "+sentinel|master",
        );
        assert_unusable(
            vec![Ok(vec![
                Err(error("-ERR unknown command 'SENTINEL'")),
                Ok(Value::Nil),
            ])],
            "not a Sentinel",
        );
        assert_unusable(
            vec![Ok(vec![Ok(Value::Int(1)), Ok(Value::Nil)])],
            "unexpected reply to SENTINEL command",
        );
        let unreachable: PeerReply = Err(std::io::Error::other("gone").into());
        assert!(
            matches!(selected_port(vec![unreachable]), Err(NodeError::Unreachable(text)) if text.contains("gone"))
        );
    }
}
