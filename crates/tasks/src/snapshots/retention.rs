//! Calendars, and which copies of a series are kept. Periods count only if they have a copy, so a clock that jumps or a
//! schedule that pauses deletes nothing.

use crate::Result;
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Problem, Retention};
use jiff::civil::Time;
use jiff::tz::TimeZone;
use jiff::{Timestamp, Zoned};

/// One copy of a series.
#[derive(Debug, Clone, Copy)]
pub struct Dated {
    pub unix_ms: u64,
    /// An incomplete, empty or damaged copy never displaces a good one.
    pub is_good: bool,
}

pub fn time_zone(name: Option<&str>) -> Result<TimeZone> {
    let unknown = |name| {
        Problem::new(
            ProblemKind::Invalid,
            format!("this node does not know the time zone {name:?}"),
            "Use a name such as Europe/Berlin, and install tzdata on every node.",
        )
    };
    name.filter(|name| !name.eq_ignore_ascii_case("utc"))
        .map_or(Ok(TimeZone::UTC), |name| TimeZone::get(name).map_err(|_| unknown(name)))
}

pub fn time_of_day(text: &str) -> Result<Time> {
    Time::strptime("%H:%M", text).map_err(|_| {
        Problem::invalid(format!("{text:?} is not a time of day; write it as in 02:30 or 23:00"))
    })
}

fn zoned(unix_ms: u64, zone: &TimeZone) -> Zoned {
    let time = i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.unwrap_or(Timestamp::MAX).to_zoned(zone.clone())
}

/// The last time until `now_unix_ms` at which the clocks of `zone` showed `at`. A time that is skipped in spring comes an hour later,
/// and one that repeats in autumn counts once.
#[must_use]
pub fn last_at(at: Time, zone: &TimeZone, now_unix_ms: u64) -> u64 {
    let days =
        std::iter::successors(Some(zoned(now_unix_ms, zone).date()), |day| day.yesterday().ok()).take(3);
    let mut times = days
        .filter_map(|day| u64::try_from(zone.to_timestamp(day.to_datetime(at)).ok()?.as_millisecond()).ok());
    times.find(|time| *time <= now_unix_ms).unwrap_or(0)
}

/// The numbers of the hour, day, week, month and year of a time.
pub(crate) fn periods_of(unix_ms: u64, zone: &TimeZone) -> [i64; 5] {
    let time = zoned(unix_ms, zone);
    let local_s = time.timestamp().as_second() + i64::from(time.offset().seconds());
    let (day, year) = (local_s.div_euclid(86_400), i64::from(time.year()));
    // 1970 began on a Thursday.
    [local_s.div_euclid(3600), day, (day + 3).div_euclid(7), year * 12 + i64::from(time.month()), year]
}

/// For each of `copies`, which are oldest first, whether it is kept. The newest always is.
pub fn kept(rules: &Retention, copies: &[Dated]) -> Result<Vec<bool>> {
    kept_exactly(&Retention { keep: rules.keep.max(1), ..rules.clone() }, copies)
}

/// As [`kept`], but counts of zero keep nothing.
pub(crate) fn kept_exactly(rules: &Retention, copies: &[Dated]) -> Result<Vec<bool>> {
    let zone = time_zone(rules.time_zone.as_deref())?;
    let (mut kept, mut good, mut bad) = (vec![false; copies.len()], 0, 0);
    let mut periods = rules.periods().map(|(_, count)| (count as usize, std::collections::BTreeSet::new()));
    for (copy, is_kept) in copies.iter().zip(&mut kept).rev() {
        *is_kept = good < rules.keep && (copy.is_good || bad < rules.keep);
        if !copy.is_good {
            bad += 1;
            continue;
        }
        good += 1;
        for ((count, seen), period) in periods.iter_mut().zip(periods_of(copy.unix_ms, &zone)) {
            *is_kept |= seen.len() < *count && seen.insert(period);
        }
    }
    Ok(kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    fn at(text: &str) -> u64 {
        text.parse::<Timestamp>().unwrap().as_millisecond().cast_unsigned()
    }

    #[test]
    fn hours_days_and_weeks_keep_their_newest_copies() {
        // From a Monday to the Wednesday two weeks later.
        let first = at("2026-01-05T00:00Z");
        let copies = Vec::from_iter(
            (0..16 * 24 + 12).map(|hour| Dated { unix_ms: first + hour * HOUR_MS, is_good: true }),
        );
        let rules =
            Retention { keep: 1, keep_hourly: 3, keep_daily: 2, keep_weekly: 3, ..Retention::default() };
        let hours = Vec::from_iter(
            (0..).zip(kept(&rules, &copies).unwrap()).filter(|(_, is_kept)| *is_kept).map(|(hour, _)| hour),
        );
        assert_eq!(hours, [7 * 24 - 1, 14 * 24 - 1, 16 * 24 - 1, 16 * 24 + 9, 16 * 24 + 10, 16 * 24 + 11]);
    }

    #[test]
    fn months_and_years_keep_their_last_days() {
        let first = at("2024-01-01T12:00Z");
        let copies =
            Vec::from_iter((0..800).map(|day| Dated { unix_ms: first + day * 24 * HOUR_MS, is_good: true }));
        let rules = Retention { keep_monthly: 3, keep_yearly: 5, ..Retention::newest(1) };
        let days = copies.iter().zip(kept(&rules, &copies).unwrap()).filter(|(_, is_kept)| *is_kept);
        assert_eq!(
            Vec::from_iter(days.map(|(copy, _)| zoned(copy.unix_ms, &TimeZone::UTC).date().to_string())),
            ["2024-12-31", "2025-12-31", "2026-01-31", "2026-02-28", "2026-03-10"]
        );
    }

    #[test]
    fn bad_copies_displace_only_each_other() {
        let of = |good: &str| {
            let copies = Vec::from_iter(good.chars().map(|mark| Dated { unix_ms: 0, is_good: mark == 'g' }));
            String::from_iter(
                kept(&Retention::newest(2), &copies)
                    .unwrap()
                    .iter()
                    .map(|is_kept| if *is_kept { 'k' } else { '-' }),
            )
        };
        assert_eq!([of("gggbbb"), of("bgbg"), of("bbb")], ["-kk-kk", "-kkk", "-kk"]);
    }

    #[test]
    fn a_time_of_day_comes_once_a_day_when_the_clocks_change() {
        let (zone, time) =
            (TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap(), time_of_day("2:30").unwrap());
        for (now, last) in [
            ("2026-03-29T01:29Z", "2026-03-28T01:30Z"),
            ("2026-03-29T01:30Z", "2026-03-29T01:30Z"),
            ("2026-10-25T00:30Z", "2026-10-25T00:30Z"),
            ("2026-10-25T01:45Z", "2026-10-25T00:30Z"),
        ] {
            assert_eq!(last_at(time, &zone, at(now)), at(last), "{now}");
        }
        assert!(time_of_day("24:00").is_err() && time_zone(Some("Mars/Olympus")).is_err());
    }
}
