//! `[[link]]`: simulated network conditions between regions, used only by `atoll wan` and
//! `atoll dev --wan`.
//!
//! Nodes ignore these settings, so configuration files that differ only in their links describe the
//! same cluster. The types also define the JSON format of the WAN relay's control API.

use std::fmt;
use std::time::Duration;

use derive_more::derive::Display;
use serde::{Deserialize, Serialize};

use crate::model::ids::RegionId;

/// A quantity is stored in thousandths of its unit.
const SCALE: f64 = 1000.0;
/// One hundred percent, in thousandths of a percent.
const HUNDRED_PERCENT: u128 = 100_000;
/// Transmission time of one byte at 1 kbit/s.
const NANOS_PER_BYTE_AT_ONE_KBIT: u64 = 8_000_000;

/// A direction of traffic, from one region to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
#[display("{from} to {to}")]
pub struct Direction {
    /// Sending region.
    pub from: RegionId,
    /// Receiving region.
    pub to: RegionId,
}

/// A number from 0 to `MAX` with at most three decimal places. Stored in thousandths so that
/// comparisons are exact.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(into = "f64", try_from = "f64")]
pub struct Quantity<const MAX: u32>(u64);

/// A delay of up to ten seconds. That is twice the transport's idle timeout, so no connection could
/// survive a longer delay.
pub(super) type Milliseconds = Quantity<10_000>;
/// A percentage of packets.
pub(super) type Percent = Quantity<100>;
/// Bandwidth in Mbit/s, where 0 means unlimited. The maximum is 100 Gbit/s, which is more than the
/// WAN relay can forward.
pub type Bandwidth = Quantity<100_000>;

/// Network conditions in one direction. The default forwards every packet immediately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LinkShape {
    /// Simulated round-trip time. Packets in this direction are delayed by half of this value.
    pub round_trip_ms: Milliseconds,
    /// Maximum additional delay per packet, uniformly distributed. Jitter preserves packet order,
    /// as on a single network path.
    pub jitter_ms: Milliseconds,
    /// Independent loss probability of each packet.
    pub loss_percent: Percent,
    /// Percentage of packets that are delayed so that later packets overtake them.
    pub reorder_percent: Percent,
    /// Bandwidth limit. Excess packets are queued or dropped.
    pub bandwidth_mbit: Bandwidth,
    /// Whether the link is partitioned and drops all packets.
    pub cut: bool,
}

/// Partial update of a [`LinkShape`]. Fields that are `None` are left unchanged.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LinkChange {
    pub round_trip_ms: Option<Milliseconds>,
    pub jitter_ms: Option<Milliseconds>,
    pub loss_percent: Option<Percent>,
    pub reorder_percent: Option<Percent>,
    pub bandwidth_mbit: Option<Bandwidth>,
    pub cut: Option<bool>,
}

/// Error for a link setting that is out of range or too precise.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{given} is out of range: use 0 to {maximum}, with at most three decimals (default 0)")]
pub struct QuantityError {
    given: String,
    maximum: u32,
}

impl Direction {
    /// Returns the opposite direction.
    pub fn reversed(self) -> Self {
        Self {
            from: self.to,
            to: self.from,
        }
    }
}

impl LinkShape {
    /// Returns the one-way delay, excluding jitter and transmission time.
    pub fn one_way(&self) -> Duration {
        self.round_trip_ms.duration() / 2
    }
}

impl LinkChange {
    /// Returns `shape` with this update applied.
    pub fn applied_to(&self, shape: LinkShape) -> LinkShape {
        LinkShape {
            round_trip_ms: self.round_trip_ms.unwrap_or(shape.round_trip_ms),
            jitter_ms: self.jitter_ms.unwrap_or(shape.jitter_ms),
            loss_percent: self.loss_percent.unwrap_or(shape.loss_percent),
            reorder_percent: self.reorder_percent.unwrap_or(shape.reorder_percent),
            bandwidth_mbit: self.bandwidth_mbit.unwrap_or(shape.bandwidth_mbit),
            cut: self.cut.unwrap_or(shape.cut),
        }
    }
}

impl<const MAX: u32> TryFrom<f64> for Quantity<MAX> {
    type Error = QuantityError;

    /// Rejects values with more than three decimal places, because rounding would change them and
    /// could turn a nonzero value into 0.
    fn try_from(given: f64) -> Result<Self, QuantityError> {
        let scaled = given * SCALE;
        // Decimal fractions are inexact in binary, so allow for rounding error.
        let is_whole = (scaled - scaled.round()).abs() < 1e-6;
        if (0.0..=f64::from(MAX)).contains(&given) && is_whole {
            return Ok(Self(scaled.round() as u64));
        }
        Err(QuantityError {
            given: given.to_string(),
            maximum: MAX,
        })
    }
}

impl<const MAX: u32> From<Quantity<MAX>> for f64 {
    fn from(quantity: Quantity<MAX>) -> Self {
        quantity.0 as Self / SCALE
    }
}

impl<const MAX: u32> fmt::Display for Quantity<MAX> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&f64::from(*self), f)
    }
}

impl Milliseconds {
    /// Converts the value to a `Duration`.
    pub fn duration(self) -> Duration {
        Duration::from_micros(self.0)
    }
}

impl Percent {
    /// Returns `true` for this percentage of all `u64` values. Pass a uniformly random `sample` to
    /// trigger an event with this probability.
    pub fn includes(self, sample: u64) -> bool {
        // The high bits of the product scale the sample to 0..100,000. The comparison is strict, so
        // 0% never matches and 100% always does.
        let scaled = (u128::from(sample) * HUNDRED_PERCENT) >> u64::BITS;
        scaled < u128::from(self.0)
    }
}

impl Bandwidth {
    /// Returns the time needed to transmit `size_bytes`, or zero if the bandwidth is unlimited.
    pub fn transmission_time(self, size_bytes: usize) -> Duration {
        match (size_bytes as u64)
            .saturating_mul(NANOS_PER_BYTE_AT_ONE_KBIT)
            .checked_div(self.0)
        {
            Some(nanos) => Duration::from_nanos(nanos),
            None => Duration::ZERO,
        }
    }

    /// Returns the number of bytes transmitted in `time`, or `None` if the bandwidth is unlimited.
    pub fn bytes_in(self, time: Duration) -> Option<u64> {
        let bits = u128::from(self.0) * 1000 * time.as_nanos() / 1_000_000_000;
        (self.0 > 0).then(|| u64::try_from(bits / 8).unwrap_or(u64::MAX))
    }
}
