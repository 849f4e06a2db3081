//! Cron expressions: five fields, evaluated in one time zone.
//!
//! Invariant: the next time depends only on the previous one. When clocks go forward, a skipped time becomes the first
//! moment after the gap. When they go back, a repeated time counts once. Expressions that cover all 24 hours are the
//! exception: they fire in every real hour.
//!
//! ```text
//! minute hour day month weekday      30 6 * * mon-fri      */15 * * * *      @daily
//! ```

use jiff::Timestamp;
use jiff::civil::{Date, DateTime, Weekday};
use jiff::tz::{AmbiguousOffset, Offset, TimeZone, TimeZoneDatabase};

/// Days that are searched for the next time: the 29th of February may be eight years away.
const DAYS_MAX: i32 = 8 * 366 + 1;

const MONTHS: [&str; 12] = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const DAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];
const SHORT: [(&str, &str); 7] = [
    ("@hourly", "0 * * * *"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@weekly", "0 0 * * 0"),
    ("@monthly", "0 0 1 * *"),
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
];

/// The five fields, in order.
const UNITS: [Unit; 5] = [
    Unit { name: "minute", least: 0, most: 59, period: 60, names: &[] },
    Unit { name: "hour", least: 0, most: 23, period: 24, names: &[] },
    Unit { name: "day", least: 1, most: 31, period: 31, names: &[] },
    Unit { name: "month", least: 1, most: 12, period: 12, names: &MONTHS },
    Unit { name: "weekday", least: 0, most: 7, period: 7, names: &DAYS },
];

/// What a field counts.
struct Unit {
    name: &'static str,
    least: u32,
    most: u32,
    /// The number of distinct values. Sunday is both 0 and 7.
    period: u32,
    /// Names of the values, starting at `least`.
    names: &'static [&'static str],
}

/// One item of a field's list. It wraps around if `from` is greater than `to`.
struct Item {
    from: u32,
    to: u32,
    step: usize,
}

/// One field: which numbers it allows, as bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Field {
    allowed: u64,
    /// It began with `*`.
    is_open: bool,
}

impl Field {
    fn has(self, number: i8) -> bool {
        u32::try_from(number).is_ok_and(|number| self.allowed >> number & 1 == 1)
    }
}

/// A parsed cron expression with its time zone.
#[derive(Debug, Clone)]
pub struct Cron {
    minute: Field,
    hour: Field,
    day: Field,
    month: Field,
    weekday: Field,
    zone: TimeZone,
}

impl Cron {
    /// Parses a stored expression and the name of its zone. New expressions go through [`normalize`] first.
    ///
    /// # Errors
    /// A field is invalid, the zone is unknown, or the expression never fires.
    pub fn read(text: &str, zone: &str) -> Result<Self, String> {
        let zone = TimeZoneDatabase::bundled()
            .get(zone)
            .map_err(|_| format!("there is no time zone {zone:?}: write UTC or a name like Europe/Berlin"))?;
        let text = text.trim();
        let written = SHORT.iter().find(|(short, _)| short.eq_ignore_ascii_case(text)).map_or(text, |(_, long)| long);
        let fields: Vec<&str> = written.split_whitespace().collect();
        let [minute, hour, day, month, weekday] = fields[..] else {
            return Err(format!(
                "{text:?} has {} fields: write minute, hour, day, month and weekday, for example \"30 6 * * mon-fri\"",
                fields.len()
            ));
        };
        let cron = Self {
            minute: UNITS[0].field(minute)?,
            hour: UNITS[1].field(hour)?,
            day: UNITS[2].field(day)?,
            month: UNITS[3].field(month)?,
            weekday: UNITS[4].field(weekday)?,
            zone,
        };
        match cron.next(0) {
            Some(_) => Ok(cron),
            None => Err(format!("{text:?} never fires: no such day exists")),
        }
    }

    /// The first planned time after this one, both in milliseconds since 1970.
    #[must_use]
    pub fn next(&self, after_ms: u64) -> Option<u64> {
        let after = Timestamp::from_millisecond(i64::try_from(after_ms).ok()?).ok()?;
        let start = self.zone.to_offset(after).to_datetime(after).date();
        let mut date = start.yesterday().ok()?;
        for _ in 0..DAYS_MAX {
            if self.is_planned(date) {
                let times = self.times_of(date);
                if let Some(next) = times.into_iter().filter(|time| *time > after).min() {
                    return u64::try_from(next.as_millisecond()).ok();
                }
            }
            date = date.tomorrow().ok()?;
        }
        None
    }

    /// As in cron: if both day and weekday are restricted, either may match.
    fn is_planned(&self, date: Date) -> bool {
        let weekday = self.weekday.has(match date.weekday() {
            Weekday::Sunday => 0,
            other => other.to_monday_one_offset(),
        });
        let day = self.day.has(date.day());
        let fits = if self.day.is_open || self.weekday.is_open { day && weekday } else { day || weekday };
        self.month.has(date.month()) && fits
    }

    fn times_of(&self, date: Date) -> Vec<Timestamp> {
        let mut times = Vec::new();
        for hour in (0..24).filter(|&hour| self.hour.has(hour)) {
            for minute in (0..60).filter(|&minute| self.minute.has(minute)) {
                self.add_times(date.at(hour, minute, 0, 0), &mut times);
            }
        }
        times
    }

    /// Adds the instants at which the local clock shows `time`: usually exactly one.
    fn add_times(&self, time: DateTime, times: &mut Vec<Timestamp>) {
        let is_hourly = self.hour.allowed.count_ones() == 24;
        let at = |offset: Offset| offset.to_timestamp(time).ok();
        match self.zone.to_ambiguous_timestamp(time).offset() {
            AmbiguousOffset::Unambiguous { offset } => times.extend(at(offset)),
            AmbiguousOffset::Fold { before, after } => {
                times.extend(at(before));
                times.extend(at(after).filter(|_| is_hourly));
            }
            AmbiguousOffset::Gap { .. } if is_hourly => {}
            AmbiguousOffset::Gap { before, after } => {
                let around = at(after).zip(at(before));
                times.extend(around.and_then(|(early, late)| self.end_of_gap(early, late, before)));
            }
        }
    }

    /// The moment between these two at which the clocks change.
    fn end_of_gap(&self, early: Timestamp, late: Timestamp, before: Offset) -> Option<Timestamp> {
        let (mut low, mut high) = (early.as_second(), late.as_second());
        while high - low > 1 {
            let middle = low + (high - low) / 2;
            let is_before = self.zone.to_offset(Timestamp::from_second(middle).ok()?) == before;
            if is_before { low = middle } else { high = middle }
        }
        Timestamp::from_second(high).ok()
    }

    /// Formats a time in the expression's zone.
    #[must_use]
    pub fn local(&self, time_ms: u64) -> String {
        let time = i64::try_from(time_ms).ok().and_then(|time| Timestamp::from_millisecond(time).ok());
        time.map_or_default(|time| {
            let offset = self.zone.to_offset(time);
            format!("{}{offset}", offset.to_datetime(time))
        })
    }
}

/// A time in UTC: `2026-12-22T18:30:00Z`.
#[must_use]
pub fn utc(time_ms: u64) -> String {
    let time = i64::try_from(time_ms).ok().and_then(|time| Timestamp::from_millisecond(time).ok());
    time.map_or_default(|time| time.to_string())
}

/// A time as part of a name: `20261222T1830Z`.
#[must_use]
pub fn stamp(time_ms: u64) -> String {
    utc(time_ms - time_ms % 60_000).replace(['-', ':'], "").replace("00Z", "Z")
}

/// Validates a new expression, and rewrites `?` as `*` and wrapping ranges as lists. Every release can parse the
/// result, so a schedule fires no matter which member leads during an upgrade. Everything else stays as written.
///
/// # Errors
/// A field is invalid. [`Cron::read`] checks the number of fields.
pub fn normalize(text: &str) -> Result<String, String> {
    let fields: Vec<&str> = text.split_whitespace().collect();
    if fields.len() != UNITS.len() {
        return Ok(text.to_owned());
    }
    let normalized = UNITS.iter().zip(&fields).map(|(unit, field)| unit.normalize(field));
    let normalized = normalized.collect::<Result<Vec<_>, _>>()?;
    Ok(if normalized == fields { text.to_owned() } else { normalized.join(" ") })
}

impl Unit {
    fn field(&self, text: &str) -> Result<Field, String> {
        let mut field = Field { allowed: 0, is_open: text.starts_with('*') };
        for part in text.split(',') {
            self.values(&self.item(part)?).for_each(|number| field.allowed |= 1 << number);
        }
        Ok(field)
    }

    fn normalize(&self, text: &str) -> Result<String, String> {
        let Self { name, least, period, names, .. } = *self;
        if text == "?" && matches!(name, "day" | "weekday") {
            return Ok("*".to_owned());
        }
        let mut parts = Vec::new();
        for part in text.split(',') {
            let item = self.item(part)?;
            if item.step > period as usize {
                return Err(format!(
                    "the step in {part:?} is too large: the {name} field starts over after {period} values; list the \
                     times instead, in several schedules if necessary"
                ));
            }
            if item.from <= item.to {
                parts.push(part.to_owned());
                continue;
            }
            let word =
                |number: u32| names.get((number - least) as usize).map_or(number.to_string(), |&name| name.into());
            parts.extend(self.values(&item).map(word));
        }
        Ok(parts.join(","))
    }

    fn item(&self, part: &str) -> Result<Item, String> {
        let Self { name, least, most, names, .. } = *self;
        let wrong = || {
            format!("{part:?} is not a valid {name}: write numbers from {least} to {most}, as in 1,15 or 1-5 or */10")
        };
        let number = |word: &str| {
            let named = (least..).zip(names).find(|(_, record)| record.eq_ignore_ascii_case(word));
            let number = named.map_or_else(|| word.parse().ok(), |(number, _)| Some(number));
            number.filter(|number| (least..=most).contains(number)).ok_or_else(wrong)
        };
        let (range, step) = match part.split_once('/') {
            Some((range, step)) => (range, step.parse::<usize>().ok().filter(|&step| step > 0).ok_or_else(wrong)?),
            None => (part, 1),
        };
        let (from, to) = match range.split_once('-') {
            _ if range == "*" => (least, most),
            Some((from, to)) => (number(from)?, number(to)?),
            None => (number(range)?, if part.contains('/') { most } else { number(range)? }),
        };
        // Sunday is 7, too, as in mon-sun.
        let to = if names == DAYS && to == 0 && from > 0 { most } else { to };
        Ok(Item { from, to, step })
    }

    fn values(&self, &Item { from, to, step }: &Item) -> impl Iterator<Item = u32> + use<> {
        let Self { least, period, .. } = *self;
        let to = if from > to { to + period } else { to };
        (from..=to).step_by(step).map(move |number| least + (number - least) % period)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(text: &str) -> u64 {
        text.parse::<Timestamp>().unwrap().as_millisecond().try_into().unwrap()
    }

    fn check(plan: &str, zone: &str, after: &str, expected: &[&str]) {
        let cron = Cron::read(plan, zone).unwrap();
        let mut time = ms(after);
        for expected in expected {
            time = cron.next(time).unwrap();
            assert_eq!(utc(time), *expected, "{plan} in {zone}");
        }
    }

    #[test]
    fn plans_are_read_as_cron_reads_them() {
        check("0 0 * * sat-sun", "UTC", "2026-12-24T07:00:00Z", &["2026-12-26T00:00:00Z", "2026-12-27T00:00:00Z"]);
        check("30 6 * * mon-fri", "UTC", "2026-12-24T07:00:00Z", &["2026-12-25T06:30:00Z", "2026-12-28T06:30:00Z"]);
        check("*/20 22-23 * * *", "UTC", "2026-12-24T23:30:00Z", &["2026-12-24T23:40:00Z", "2026-12-25T22:00:00Z"]);
        check("0 0 29 2 *", "UTC", "2026-12-24T00:00:00Z", &["2028-02-29T00:00:00Z", "2032-02-29T00:00:00Z"]);
        // Either kind of day.
        check("0 0 13 * fri", "UTC", "2026-12-10T00:00:00Z", &["2026-12-11T00:00:00Z", "2026-12-13T00:00:00Z"]);
        check("0 0 * * 7", "UTC", "2026-12-24T00:00:00Z", &["2026-12-27T00:00:00Z"]);
        check("@hourly", "UTC", "2026-12-24T00:00:00Z", &["2026-12-24T01:00:00Z"]);
        check("5/20 0 1 jan *", "UTC", "2026-12-24T00:00:00Z", &["2027-01-01T00:05:00Z", "2027-01-01T00:25:00Z"]);
    }

    #[test]
    fn a_time_in_the_gap_runs_at_its_end() {
        // On 2027-03-28 the clocks of Berlin go from 2:00 to 3:00, at 01:00 UTC.
        let night = "2027-03-27T12:00:00Z";
        check("30 2 * * *", "Europe/Berlin", night, &["2027-03-28T01:00:00Z", "2027-03-29T00:30:00Z"]);
        check("*/30 2 * * *", "Europe/Berlin", night, &["2027-03-28T01:00:00Z", "2027-03-29T00:00:00Z"]);
        let early = "2027-03-28T00:30:00Z";
        check("30 * * * *", "Europe/Berlin", early, &["2027-03-28T01:30:00Z", "2027-03-28T02:30:00Z"]);
    }

    #[test]
    fn a_repeated_local_time_runs_once_but_hourly_plans_run_every_hour() {
        // On 2026-10-25 they go from 3:00 to 2:00, at 01:00 UTC.
        let night = "2026-10-24T12:00:00Z";
        check("30 2 * * *", "Europe/Berlin", night, &["2026-10-25T00:30:00Z", "2026-10-26T01:30:00Z"]);
        let early = "2026-10-24T23:45:00Z";
        let hours = ["2026-10-25T00:30:00Z", "2026-10-25T01:30:00Z", "2026-10-25T02:30:00Z"];
        check("30 * * * *", "Europe/Berlin", early, &hours);
    }

    #[test]
    fn a_step_and_a_list_of_the_same_hours_agree_when_the_clocks_change() {
        for plan in ["0 2,14 * * *", "0 2-14/12 * * *", "0 2/12 * * *"] {
            check(plan, "Europe/Berlin", "2027-03-27T20:00:00Z", &["2027-03-28T01:00:00Z", "2027-03-28T12:00:00Z"]);
            check(plan, "Europe/Berlin", "2026-10-24T20:00:00Z", &["2026-10-25T00:00:00Z", "2026-10-25T13:00:00Z"]);
        }
    }

    #[test]
    fn new_plans_are_stored_in_the_syntax_of_every_release() {
        for (plan, stored) in [
            ("0 12 ? * MON", "0 12 * * MON"),
            ("0 22-2 1 * ?", "0 22,23,0,1,2 1 * *"),
            ("50-10/10,30 0 30-1 nov-feb *", "50,0,10,30 0 30,31,1 nov,dec,jan,feb *"),
            ("0 0 * * FRI-MON", "0 0 * * fri,sat,sun,mon"),
            ("0 0 * * 7-1,sat-tue/2", "0 0 * * sun,mon,sat,mon"),
            ("*/60  2-14/12 * * sat-sun", "*/60  2-14/12 * * sat-sun"),
            ("@daily", "@daily"),
        ] {
            assert_eq!(normalize(plan).as_deref(), Ok(stored));
        }
        assert!(normalize("? * * * *").unwrap_err().contains("not a valid minute"));
    }

    #[test]
    fn a_step_beyond_its_field_is_rejected_unless_it_is_already_stored() {
        assert!(normalize("*/90 * * * *").unwrap_err().contains("too large"));
        check("*/90 * * * *", "UTC", "2026-12-24T00:00:00Z", &["2026-12-24T01:00:00Z"]);
    }

    #[test]
    fn wrong_plans_are_explained() {
        for (plan, zone, word) in [
            ("* * * *", "UTC", "4 fields"),
            ("60 * * * *", "UTC", "\"60\" is not a valid minute"),
            ("* * 0 * *", "UTC", "not a valid day"),
            ("* * * foo *", "UTC", "not a valid month"),
            ("*/0 * * * *", "UTC", "not a valid minute"),
            ("5- * * * *", "UTC", "not a valid minute"),
            ("0 0 31 2 *", "UTC", "never fires"),
            ("* * * * *", "Europe/Nowhere", "no time zone"),
        ] {
            let error = Cron::read(plan, zone).unwrap_err();
            assert!(error.contains(word), "{plan}: {error}");
        }
    }

    #[test]
    fn times_are_named_by_the_minute() {
        assert_eq!(stamp(ms("2026-12-22T03:00:00Z")), "20261222T0300Z");
        assert_eq!(stamp(ms("2026-12-22T00:00:59Z")), "20261222T0000Z");
        let cron = Cron::read("@daily", "Europe/Berlin").unwrap();
        assert_eq!(cron.local(ms("2026-12-22T03:00:00Z")), "2026-12-22T04:00:00+01");
    }
}
