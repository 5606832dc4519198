//! The time that a task still needs, from how fast its percentage has risen.

use csv_types::input::duration_text;
use std::time::{Duration, Instant};

/// An earlier estimate would mostly measure the start of the work.
const SAMPLE_MIN: Duration = Duration::from_secs(3);

/// The first and the newest percentage of the present run. A percentage that falls or ends begins another run.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Pace(Option<(Instant, u8, u8)>);

impl Pace {
    /// Returns the remaining time in words, once it can be estimated.
    pub(crate) fn observe(&mut self, now: Instant, percent: Option<u8>) -> Option<String> {
        let earlier = self.0.take();
        let percent = percent.filter(|percent| *percent < 100)?;
        let (began, first, _) =
            earlier.filter(|(.., last)| *last <= percent).unwrap_or((now, percent, percent));
        self.0 = Some((began, first, percent));
        let elapsed = Some(now - began).filter(|elapsed| *elapsed >= SAMPLE_MIN)?;
        let left_s =
            (elapsed.checked_div((percent - first).into())? * (100 - percent).into()).as_secs().max(1);
        let rounded_s = if left_s > 90 { left_s.next_multiple_of(60) } else { left_s };
        Some(format!("about {} left", duration_text(rounded_s * 1000)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_run_is_estimated_by_itself() {
        let (mut pace, start) = (Pace::default(), Instant::now());
        let mut at = |seconds, percent| pace.observe(start + Duration::from_secs(seconds), Some(percent));
        let left = |seconds: u64| Some(format!("about {} left", duration_text(seconds * 1000)));
        assert_eq!([at(0, 10), at(1, 20), at(40, 50)], [None, None, left(50)]);
        assert_eq!([at(41, 0), at(51, 0), at(61, 10), at(62, 100)], [None, None, left(180), None]);
    }
}
