//! A [status](crate::report) as a shared backend holds it. It is no record: nothing lists, migrates
//! or measures it, and its writes wait for no replica.

use std::time::Duration;

use bytes::Bytes;

use crate::store::error::StoreError;

/// How long a status outlasts its write. Redis derives a status's age from this, so all builds must
/// agree on it.
pub(super) const STATUS_LIFETIME: Duration = Duration::from_secs(40);

pub(crate) const MAX_STATUS_LEN: usize = 4 << 10;

/// How many statuses are read, which bounds the work of a report. The last one only shows that
/// there are too many.
pub(crate) const READ_LIMIT: usize = 1001;

/// Identifies one start of one instance.
pub(crate) type InstanceId = [u8; 16];

pub(crate) type StatusRead = Result<Vec<StoredStatus>, StoreError>;

/// Anyone who can write to the store may have written this.
#[derive(Debug)]
pub struct StoredStatus {
    /// The value, cut off one byte after [`MAX_STATUS_LEN`].
    pub(crate) bytes: Bytes,
    /// The time since its write by the store's clock, or `None` if the store cannot tell.
    pub(crate) age: Option<Duration>,
}
