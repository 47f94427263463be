//! Resource limits under heavy load. These tests run one at a time.

mod concurrent_duplicates;
mod descriptors;
mod hostile_bodies;
mod hostile_connections;
mod keys_list;
mod large_bodies;
mod many_streams;
mod resource_limits;
mod slow_store;
mod stalled_uploads;
mod store_flood;
mod unread_responses;
mod unread_uploads;
mod waiting_duplicates;
