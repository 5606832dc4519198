//! Properties in which the nodes agree on the growth of a volume. The administrator's program asks all nodes how large the LUN is,
//! they answer, and when they agree the owner is to take the volume anew and let it grow.

use super::{ClusterDb, grow_key};
use csv_types::Epoch;
use std::fmt;
use std::str::FromStr;

/// Where a growth has come to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Growth {
    /// The nodes are asked.
    Asked,
    /// The next ownership lets the volume grow.
    Wanted {
        /// The epoch in which that was decided.
        after: Epoch,
        /// Size of the LUN that all nodes see, in bytes.
        lun_bytes: u64,
    },
    /// The volume has grown, and whoever ordered it may forget this.
    Done,
    /// It has not, for this reason.
    Failed(String),
}

impl fmt::Display for Growth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Growth::Asked => f.write_str("asked"),
            Growth::Wanted { after, lun_bytes } => write!(f, "wanted {} {lun_bytes}", after.0),
            Growth::Done => f.write_str("done"),
            Growth::Failed(why) => write!(f, "failed {why}"),
        }
    }
}

impl FromStr for Growth {
    type Err = ();

    fn from_str(text: &str) -> Result<Growth, ()> {
        let (word, rest) = text.split_once(' ').unwrap_or((text, ""));
        let wanted = || {
            let (after, lun_bytes) = rest.split_once(' ')?;
            Some(Growth::Wanted { after: Epoch(after.parse().ok()?), lun_bytes: lun_bytes.parse().ok()? })
        };
        Ok(match word {
            "wanted" => wanted().ok_or(())?,
            "done" => Growth::Done,
            "failed" => Growth::Failed(rest.to_owned()),
            "asked" => Growth::Asked,
            _ => return Err(()),
        })
    }
}

impl ClusterDb {
    /// How far the nodes have come with the growth of a volume, if it is to grow.
    #[must_use]
    pub fn growth(&self, volume: &str) -> Option<Growth> {
        self.properties.get(&grow_key(volume))?.parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_read() {
        let wanted = Growth::Wanted { after: Epoch(17), lun_bytes: 1 << 40 };
        for growth in [Growth::Asked, wanted, Growth::Done, Growth::Failed("no room".into())] {
            assert_eq!(growth.to_string().parse(), Ok(growth));
        }
        assert_eq!(["wanted soon", "other"].map(str::parse::<Growth>), [Err(()), Err(())]);
    }
}
