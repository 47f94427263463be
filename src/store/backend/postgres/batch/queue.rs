//! Decides which of the waiting writes go into the next batch.
//!
//! Writes other than claims come first, because a running execution must be able to store its
//! outcome. Claims follow in *rounds*. Each route has one claim in a round, so that a flood of
//! requests on one route does not delay the others.
//!
//! For example, if route A queues three claims and route B then queues one, the order is A1, B1,
//! A2, A3.

use std::collections::{BTreeMap, HashMap};

use oncegate_core::idempotency::RouteName;
use tokio::sync::oneshot;

use super::Write;
use crate::store::{StoreError, backend::Written};

/// The most writes in a batch. Each write is a subtransaction. PostgreSQL caches only 64 of them
/// for a transaction, and one with more slows down every session of the server.
pub(super) const MAX_WRITES: usize = 64;

/// The most bytes of records in a batch. A larger record is sent alone.
const MAX_BYTES: usize = 1 << 20;

/// The waiting writes, in the order in which they will be sent.
#[derive(Default)]
pub(super) struct Queue {
    writes: BTreeMap<Ticket, QueuedWrite>,
    arrivals: u64,
    /// The round of the claim that was sent last.
    current_round: u64,
    /// The round of each route's latest claim.
    latest_rounds: HashMap<RouteName, u64>,
}

/// A write's place in the [`Queue`]. Tickets are ordered by priority, and then by arrival.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket {
    priority: Priority,
    arrival: u64,
}

/// A lower value is sent first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    NotAClaim,
    Claim { round: u64 },
}

pub(super) struct QueuedWrite {
    pub(super) write: Write,
    pub(super) reply_to: ReplySender,
}

pub(super) type ReplySender = oneshot::Sender<Result<Written, StoreError>>;

impl Queue {
    pub(super) fn push(&mut self, write: Write, reply_to: ReplySender) -> Ticket {
        let priority = match &write.new_row {
            Some(row) if write.kind.starts_execution() => {
                let round = self.assign_round(&row.route);
                Priority::Claim { round }
            }
            Some(_) | None => Priority::NotAClaim,
        };
        self.arrivals += 1;

        let ticket = Ticket {
            priority,
            arrival: self.arrivals,
        };
        self.writes.insert(ticket, QueuedWrite { write, reply_to });
        ticket
    }

    pub(super) fn len(&self) -> usize {
        self.writes.len()
    }

    /// Removes and returns a write, or returns `None` if a batch has already taken it.
    pub(super) fn remove(&mut self, ticket: Ticket) -> Option<QueuedWrite> {
        self.writes.remove(&ticket)
    }

    /// Assigns a new claim to the earliest remaining round in which its `route` has none.
    fn assign_round(&mut self, route: &RouteName) -> u64 {
        let latest_round = self.latest_rounds.entry(route.clone()).or_default();
        let next_free_round = *latest_round + 1;
        // A route that has been idle joins the current round. If it could use the rounds that it
        // has missed, a burst of its claims would precede those of all other routes.
        *latest_round = self.current_round.max(next_free_round);
        *latest_round
    }

    pub(super) fn take_batch(&mut self) -> Vec<QueuedWrite> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while let Some(next) = self.writes.first_entry() {
            bytes += next.get().write.size();
            let is_too_large = bytes > MAX_BYTES && !batch.is_empty();
            if batch.len() == MAX_WRITES || is_too_large {
                break;
            }

            let (ticket, queued) = next.remove_entry();
            if let Priority::Claim { round } = ticket.priority {
                self.current_round = round;
            }

            // A write whose caller has gone is skipped. If it is a claim, the caller's `ClaimGuard`
            // is releasing it. That release may already have been sent, and a claim that followed
            // it would block the key without ever executing.
            if !queued.reply_to.is_closed() {
                batch.push(queued);
            }
        }

        // A batch holds its row locks until the commit. All batches lock their rows in ID order, so
        // that two of them cannot wait for each other.
        batch.sort_by_key(|queued| queued.write.id);
        batch
    }
}

#[cfg(test)]
mod tests {
    use oncegate_core::idempotency::{Record, RecordId, WriteKind, samples};

    use super::*;
    use crate::store::backend::{Change, NewRow, When};

    /// A write is cancelled when this is dropped.
    type Caller = oneshot::Receiver<Result<Written, StoreError>>;

    const SMALL: usize = 1;

    /// Queues a write of `size` bytes to the record whose ID consists of the byte `id`.
    fn push(queue: &mut Queue, id: u8, kind: WriteKind, route: &str, size: usize) -> Caller {
        let claim = samples::claim(1, &samples::policy()).acquire();
        let record = Record {
            route: route.into(),
            ..claim.record().unwrap().clone()
        };
        let row = NewRow {
            record: &record,
            bytes: vec![0; size].into(),
        };
        let change = Change {
            kind,
            row: Some(row),
        };

        // The queue ignores the precondition, so any will do.
        let write = Write::new(&RecordId([id; 32]), When::HasHead(&[]), &change);
        let (reply_to, caller) = oneshot::channel();
        queue.push(write, reply_to);
        caller
    }

    /// Takes the next batch, and returns the first byte of each record ID in it.
    fn take_ids(queue: &mut Queue) -> Vec<u8> {
        let batch = queue.take_batch();
        batch.iter().map(|queued| queued.write.id.0[0]).collect()
    }

    #[test]
    fn flood_delays_neither_outcomes_nor_other_routes() {
        let queue = &mut Queue::default();
        let _flood: Vec<Caller> = (10..250)
            .map(|id| push(queue, id, WriteKind::Claim, "flood", SMALL))
            .collect();
        // The first batch has the first `MAX_WRITES` (64) claims of the flood.
        assert_eq!(take_ids(queue), Vec::from_iter(10..74));

        let _completion = push(queue, 255, WriteKind::Completion, "flood", SMALL);
        let _other_route = push(queue, 2, WriteKind::Claim, "pay", SMALL);
        let _renewal = push(queue, 1, WriteKind::Renewal, "flood", SMALL);

        // The next batch has those three writes and 61 claims of the flood, in ID order.
        let mut expected = vec![1, 2];
        expected.extend(74..135);
        expected.push(255);
        assert_eq!(take_ids(queue), expected);
    }

    #[test]
    fn large_record_goes_alone_and_cancelled_write_is_dropped() {
        let queue = &mut Queue::default();
        let _before = push(queue, 1, WriteKind::Completion, "", SMALL);
        let _large = push(queue, 2, WriteKind::Completion, "", MAX_BYTES + 1);
        let _after = push(queue, 3, WriteKind::Completion, "", SMALL);
        let cancelled = push(queue, 4, WriteKind::Claim, "", SMALL);
        drop(cancelled);

        assert_eq!(take_ids(queue), [1]);
        assert_eq!(take_ids(queue), [2]);
        assert_eq!(take_ids(queue), [3]);
        assert!(take_ids(queue).is_empty());
    }
}
