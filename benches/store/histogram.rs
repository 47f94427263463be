//! A log-linear latency histogram with about 3% precision and an exact maximum.

use std::time::Duration;

const BUCKETS_PER_DOUBLING: u32 = 32;

#[derive(Clone, Default)]
pub(crate) struct LatencyHistogram {
    /// The sample count of each bucket.
    buckets: Vec<u64>,
    max: Duration,
}

impl LatencyHistogram {
    pub(crate) fn add(&mut self, latency: Duration) {
        let bucket = bucket(latency.as_micros() as u64);
        self.ensure_buckets(bucket + 1);
        self.buckets[bucket] += 1;
        self.max = self.max.max(latency);
    }

    pub(crate) fn extend(&mut self, other: &Self) {
        self.ensure_buckets(other.buckets.len());
        self.buckets.iter_mut().zip(&other.buckets).for_each(|(count, more)| *count += more);
        self.max = self.max.max(other.max);
    }

    /// Returns the latency at `quantile` (0 to 1), in microseconds.
    pub(crate) fn quantile(&self, quantile: f64) -> f64 {
        let mut remaining = (self.buckets.iter().sum::<u64>() as f64 * quantile).ceil() as u64;
        for (bucket, count) in self.buckets.iter().enumerate() {
            if *count >= remaining {
                return bucket_start(bucket) as f64;
            }
            remaining -= count;
        }
        self.max_us()
    }

    pub(crate) fn max_us(&self) -> f64 {
        self.max.as_secs_f64() * 1e6
    }

    fn ensure_buckets(&mut self, buckets: usize) {
        if self.buckets.len() < buckets {
            self.buckets.resize(buckets, 0);
        }
    }
}

/// Returns the bucket index. Values below 64 µs each have their own bucket.
fn bucket(micros: u64) -> usize {
    let shift = micros.max(1).ilog2().saturating_sub(BUCKETS_PER_DOUBLING.ilog2());
    (u64::from(shift * BUCKETS_PER_DOUBLING) + (micros >> shift)) as usize
}

/// Returns the bucket's lower bound in microseconds.
fn bucket_start(bucket: usize) -> u64 {
    let steps = BUCKETS_PER_DOUBLING as usize;
    let shift = (bucket / steps).saturating_sub(1);
    ((bucket - shift * steps) as u64) << shift
}
