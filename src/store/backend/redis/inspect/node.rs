//! Diagnostics for one Redis node: version, persistence, memory, replication, clock and
//! permissions. They write nothing.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use redis::{aio::MultiplexedConnection, cmd};

use super::unreachable_finding;
use crate::store::{
    RedisEndpoint,
    backend::{
        finding::Finding,
        redis::{
            conn::connect::{ConnectOptions, Drivers, open, query, with_timeout},
            info::{info_field, info_number},
            monitor::capacity::{SUSPEND_PERCENT, makes_room, memory_usage},
            preflight::{self, acl},
        },
    },
    checks::usage::{Space, format_mib},
};

/// A larger skew makes timestamps in logs and records hard to correlate.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(2);
/// Warning threshold for replication lag. Promoting a lagging replica loses records.
const MAX_LAG_SECONDS: u64 = 5;
const MEMORY_WARNING_PERCENT: u64 = 60;

/// The role that a node is expected to have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Primary,
    Replica,
}

/// Runs the diagnostics for one node.
pub(super) struct NodeInspector<'a> {
    pub(super) name: String,
    pub(super) endpoint: RedisEndpoint,
    pub(super) role: Role,
    pub(super) options: &'a ConnectOptions,
}

impl NodeInspector<'_> {
    fn check_name(&self, subject: &str) -> String {
        format!("{} {subject}", self.name)
    }

    /// Appends the node's findings and returns the addresses of its replicas.
    pub(super) async fn inspect(&self, findings: &mut Vec<Finding>) -> Vec<(String, u16)> {
        // Holds the connection's I/O task, which must run until the checks finish.
        let mut drivers = Drivers::new();
        let read_info = async {
            let connection = open(&self.endpoint, self.options, &mut drivers).await?;
            Ok((
                SystemTime::now(),
                query::<String>(&connection, &cmd("INFO"), self.options).await?,
                connection,
            ))
        };
        let (started, info, mut connection) = match read_info.await {
            Ok(read) => read,
            Err(error) => {
                findings.push(unreachable_finding(
                    &self.name,
                    preflight::classify_error(&error, self.options),
                ));
                return Vec::new();
            }
        };
        let elapsed = started.elapsed().unwrap_or_default();
        let info_ran_at = started + elapsed / 2;
        let value = |name| info_field(&info, name).unwrap_or("?");
        let checked = match self.role {
            Role::Primary => preflight::check_primary_info(&info, self.options),
            Role::Replica => preflight::check_replica_info(&info, self.options),
        };
        match checked {
            Ok(warnings) => {
                let message = format!("{}: {}, {}", self.endpoint, product(&info), value("role"));
                findings.push(Finding::ok(self.check_name("server"), message));
                findings.push(self.eviction(&info));
                for warning in warnings {
                    findings.push(Finding::warning(
                        self.check_name("setting"),
                        warning.to_string(),
                        warning.remedy(),
                    ));
                }
            }
            Err(preflight::NodeError::Unusable(text)) => {
                let remedy = "edit redis.conf or the [store] settings";
                findings.push(Finding::error(self.check_name("server"), text, remedy));
            }
            Err(error) => findings.push(unreachable_finding(&self.name, error)),
        }
        findings.push(self.persistence(&info, &connection).await);
        findings.push(self.memory(&info));
        findings.extend(match self.role {
            Role::Primary => self.replicas(&info),
            Role::Replica => Some(self.replication(&info)),
        });
        findings.extend(self.clock(&info, info_ran_at));
        findings.push(self.permissions(&mut connection).await);
        let count = info_number(&info, "connected_slaves").unwrap_or_default();
        let replicas = (0..count).filter_map(|index| ReplicaInfo::find(&info, index));
        replicas
            .filter_map(|replica| {
                Some((
                    replica.get("ip")?.to_owned(),
                    replica.get("port")?.parse().ok()?,
                ))
            })
            .collect()
    }

    /// Reports an eviction policy that the preflight checks have accepted.
    fn eviction(&self, info: &str) -> Finding {
        let check = self.check_name("eviction");
        match preflight::eviction_policy(info) {
            Some(policy) => Finding::ok(check, policy),
            None if self.options.assume_noeviction => Finding::ok(
                check,
                "not reported; assumed to be noeviction (store.assume_noeviction)",
            ),
            None => Finding::warning(check, "not reported", "check your provider's settings"),
        }
    }

    async fn persistence(&self, info: &str, connection: &MultiplexedConnection) -> Finding {
        let check = self.check_name("persistence");
        for name in [
            "aof_last_write_status",
            "aof_last_bgrewrite_status",
            "rdb_last_bgsave_status",
        ] {
            if let Some(status) = info_field(info, name).filter(|status| *status != "ok") {
                let remedy = "Redis cannot write to disk: check its log";
                return Finding::error(check, format!("{name} is {status}"), remedy);
            }
        }
        if info_field(info, "aof_enabled") != Some("1") {
            let message = "no append-only file: a Redis restart loses all records written since \
                 the last snapshot";
            return Finding::warning(check, message, "set appendonly yes and appendfsync always");
        }
        let reply: Result<Vec<String>, _> = query(
            connection,
            cmd("CONFIG").arg("GET").arg("appendfsync"),
            self.options,
        )
        .await;
        match reply
            .ok()
            .and_then(|pair| pair.into_iter().nth(1))
            .as_deref()
        {
            Some("always") => Finding::ok(check, "appendonly yes, appendfsync always"),
            Some(other) => {
                let message =
                    format!("appendfsync {other}: a power failure loses the most recent records");
                Finding::warning(check, message, "set appendfsync always")
            }
            None => Finding::ok(
                check,
                "appendonly yes; this user cannot read appendfsync, which should be `always`",
            ),
        }
    }

    fn memory(&self, info: &str) -> Finding {
        let check = self.check_name("memory");
        let evicted = info_number(info, "evicted_keys").unwrap_or_default();
        if makes_room(info, self.options.allow_eviction) {
            return Finding::ok(
                check,
                format!("{evicted} keys were evicted, which store.allow_eviction accepts"),
            );
        }
        if evicted > 0 {
            let message =
                format!("{evicted} keys were evicted, possibly including oncegate records");
            let remedy = "set maxmemory-policy noeviction and raise maxmemory";
            return Finding::error(check, message, remedy);
        }
        let Some(Space { used, limit: max }) = memory_usage(info) else {
            return Finding::warning(check, "INFO does not report memory usage", "");
        };
        if max == 0 {
            return Finding::ok(check, format!("{} used, no maxmemory", format_mib(used)));
        }
        let percent = used.saturating_mul(100) / max;
        let message = format!(
            "{} of {} used ({percent} %)",
            format_mib(used),
            format_mib(max)
        );
        match percent {
            SUSPEND_PERCENT.. => {
                let message = format!("{message}: new keys get 503 above {SUSPEND_PERCENT} %");
                Finding::error(check, message, "raise maxmemory or shorten `retention`")
            }
            MEMORY_WARNING_PERCENT.. => Finding::warning(
                check,
                message,
                format!("raise maxmemory: new keys get 503 above {SUSPEND_PERCENT} %"),
            ),
            _ => Finding::ok(check, message),
        }
    }

    fn replicas(&self, info: &str) -> Option<Finding> {
        let connected = info_number(info, "connected_slaves")?;
        let required = self.options.wait_replicas;
        if connected == 0 && required == 0 {
            return None;
        }
        let replicas = || (0..connected).filter_map(|index| ReplicaInfo::find(info, index));
        let online = replicas()
            .filter(|replica| replica.get("state") == Some("online"))
            .count();
        let lag = replicas()
            .filter_map(|replica| replica.get("lag")?.parse::<u64>().ok())
            .max()
            .unwrap_or_default();
        let message = format!(
            "{connected} connected, {online} online, at most {lag} s behind; store.wait_replicas \
             is {required}"
        );
        let check = self.check_name("replicas");
        Some(if (online as u64) < u64::from(required) {
            let remedy = "new keys get 503: restore the replicas, or lower store.wait_replicas";
            Finding::error(check, message, remedy)
        } else if lag > MAX_LAG_SECONDS {
            Finding::warning(check, message, "check the replicas' network and load")
        } else {
            Finding::ok(check, message)
        })
    }

    /// Checks that a replica is connected to its primary and up to date.
    fn replication(&self, info: &str) -> Finding {
        let check = self.check_name("replication");
        if info_field(info, "role") != Some("slave") {
            let remedy = "a failover may be in progress: run the check again";
            return Finding::warning(
                check,
                "expected a replica, but the node is a primary",
                remedy,
            );
        }
        let count = |name| info_number(info, name).unwrap_or_default();
        if info_field(info, "master_link_status") != Some("up") {
            let message = format!(
                "no connection to its primary for {} s",
                count("master_link_down_since_seconds")
            );
            let remedy = "check the network to the primary, masterauth, and the replica's log";
            return Finding::error(check, message, remedy);
        }
        let idle_seconds = count("master_last_io_seconds_ago");
        // Bytes received but not yet applied.
        let behind = count("slave_read_repl_offset").saturating_sub(count("slave_repl_offset"));
        let message =
            format!("last contact with the primary {idle_seconds} s ago, {behind} bytes to apply");
        // An idle primary pings every ten seconds by default (`repl-ping-replica-period`).
        if idle_seconds > 10 + MAX_LAG_SECONDS {
            let remedy = "check the network to the primary, and the primary's load";
            return Finding::warning(check, message, remedy);
        }
        Finding::ok(check, message)
    }

    /// Compares the server's clock with `local_time`, the estimated time at which `INFO` ran.
    fn clock(&self, info: &str, local_time: SystemTime) -> Option<Finding> {
        let micros = info_field(info, "server_time_usec")?.parse::<u64>().ok()?;
        let server_time = UNIX_EPOCH + Duration::from_micros(micros);
        let offset = server_time
            .duration_since(local_time)
            .unwrap_or_else(|behind| behind.duration());
        let direction = if server_time >= local_time {
            "ahead of"
        } else {
            "behind"
        };
        let message = format!("{:.3} s {direction} the local clock", offset.as_secs_f64());
        let check = self.check_name("clock");
        Some(if offset > MAX_CLOCK_SKEW {
            let remedy =
                "run chrony or ntpd on both hosts; leases and retention use only the Redis clock";
            Finding::warning(check, message, remedy)
        } else {
            Finding::ok(check, message)
        })
    }

    /// Runs each required command on a nonexistent key, without side effects.
    async fn permissions(&self, connection: &mut MultiplexedConnection) -> Finding {
        let check = self.check_name("permissions");
        let test = acl::test(connection, self.options, acl::required(self.options));
        let acl::TestResult {
            denied,
            write_error,
        } = match with_timeout(self.options.timeout, test).await {
            Ok(result) => result,
            Err(error) => {
                return unreachable_finding(
                    &check,
                    preflight::classify_error(&error, self.options),
                );
            }
        };
        if denied.is_empty() {
            let remedy =
                "new keys get 503 until writes succeed: see the other checks and the Redis log";
            return match write_error.filter(|_| self.role == Role::Primary) {
                Some(text) => Finding::error(check, format!("writes are rejected: {text}"), remedy),
                None => Finding::ok(check, "all required commands are allowed"),
            };
        }
        let names: Vec<_> = denied
            .iter()
            .map(|(permission, _)| permission.name)
            .collect();
        let message = format!("missing permissions: {}", names.join(", "));
        let is_advisory = denied
            .iter()
            .all(|(permission, _)| permission.need == acl::Need::Listing);
        let remedy = acl::setuser_hint(self.options);
        if is_advisory {
            Finding::warning(check, message, remedy)
        } else {
            Finding::error(check, message, remedy)
        }
    }
}

/// A `slaveN` line from a primary's `INFO` output.
struct ReplicaInfo<'a>(&'a str);

impl<'a> ReplicaInfo<'a> {
    fn find(info: &'a str, index: u64) -> Option<Self> {
        info_field(info, &format!("slave{index}")).map(Self)
    }

    fn get(&self, name: &str) -> Option<&'a str> {
        self.0
            .split(',')
            .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
    }
}

/// Returns the server's name and version. Valkey also reports the version of Redis from which it
/// was forked.
fn product(info: &str) -> String {
    match info_field(info, "valkey_version") {
        Some(version) => format!("Valkey {version}"),
        None => format!("Redis {}", info_field(info, "redis_version").unwrap_or("?")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::backend::{finding::CheckStatus, redis::monitor::capacity};

    #[test]
    fn doctor_and_monitor_use_same_memory_threshold() {
        let options = ConnectOptions::for_redis(&crate::store::tests::settings());
        let inspector = NodeInspector {
            name: "store".to_owned(),
            endpoint: RedisEndpoint::Tcp("redis.test".to_owned(), 6379),
            role: Role::Primary,
            options: &options,
        };
        for (used, uncounted, max, severity) in [
            (80 << 20, 0, 100 << 20, CheckStatus::Warning),
            (86 << 20, 0, 100 << 20, CheckStatus::Error),
            // Replication and AOF buffers do not count towards `maxmemory`.
            (86 << 20, 30 << 20, 100 << 20, CheckStatus::Ok),
            (186 << 20, 100 << 20, 100 << 20, CheckStatus::Error),
            (186 << 20, 0, 0, CheckStatus::Ok),
        ] {
            let info = format!(
                "used_memory:{used}\r\nmem_not_counted_for_evict:{uncounted}\r\nmaxmemory:{max}\r\n"
            );
            let finding = inspector.memory(&info);
            assert_eq!(finding.severity, severity, "{finding:?}");
            let full = capacity::check_space(capacity::measure(&info, false), false).is_some();
            assert_eq!(full, severity == CheckStatus::Error, "{info}");
        }
    }

    #[test]
    fn replica_line_is_parsed() {
        let info =
            "connected_slaves:1\r\nslave0:ip=10.0.0.8,port=6380,state=online,offset=14,lag=1\r\n";
        let replica = ReplicaInfo::find(info, 0).unwrap();
        assert_eq!(
            (replica.get("ip"), replica.get("port"), replica.get("lag")),
            (Some("10.0.0.8"), Some("6380"), Some("1"))
        );
        assert_eq!(replica.get("p"), None);
        assert!(ReplicaInfo::find(info, 1).is_none());
    }

    #[test]
    fn valkey_is_named_with_its_own_version() {
        assert_eq!(
            product("redis_version:7.2.4\r\nserver_name:valkey\r\nvalkey_version:8.1.3\r\n"),
            "Valkey 8.1.3"
        );
        assert_eq!(product("redis_version:7.0.15\r\n"), "Redis 7.0.15");
    }
}
