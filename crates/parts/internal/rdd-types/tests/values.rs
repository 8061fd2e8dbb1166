//! Compares decimals with `rust_decimal`, and the calendar with `chrono`.

use chrono::{DateTime, Datelike, Months, NaiveDate, SecondsFormat};
use rdd_types::{Date, Decimal, Timestamp};
use rust_decimal::RoundingStrategy::MidpointAwayFromZero;

#[test]
fn decimals_agree_with_rust_decimal() {
    let mut random = fastrand::Rng::with_seed(1);
    let mut pair = || {
        let digits = random.i64(..) >> random.u32(24..64);
        let scale = random.u8(..8);
        let reference = rust_decimal::Decimal::new(digits, scale.into());
        (Decimal::new(digits, scale), reference)
    };
    for _ in 0..20_000 {
        let (a, x) = pair();
        let (b, y) = pair();
        let rounded =
            |number: rust_decimal::Decimal| number.round_dp_with_strategy(2, MidpointAwayFromZero);
        assert_eq!(a.to_string(), x.to_string());
        assert_eq!(a.cmp(&b), x.cmp(&y));
        let quotient = a.checked_divide(b, 2);
        assert_eq!(quotient.is_none(), y.is_zero());
        let results = [
            (a + b, x + y),
            (a - b, x - y),
            (a * b, x * y),
            (a.round(2), rounded(x)),
        ];
        for (own, reference) in results
            .into_iter()
            .chain(quotient.map(|it| (it, rounded(x / y))))
        {
            assert_eq!(Ok(own), reference.to_string().parse(), "{a} and {b}");
        }
    }
}

#[test]
fn decimals_never_lose_digits() {
    let largest: Decimal = "9".repeat(35).parse().unwrap();
    assert_eq!(largest.checked_mul(largest), None);
    assert_eq!(largest.checked_add(Decimal::new(1, 2)), None);
    assert!("9".repeat(37).parse::<Decimal>().is_err());
    assert!(largest > Decimal::new(1, 30) && -largest < Decimal::new(-1, 30));
    let equal = [Decimal::new(15, 1), Decimal::new(1_500, 3)];
    assert_eq!(std::collections::HashSet::from(equal).len(), 1);
}

#[test]
fn dates_agree_with_chrono() {
    for days in (-800_000..3_100_000).step_by(37) {
        let date = Date::from_days(days);
        let reference = NaiveDate::from_epoch_days(days).unwrap();
        assert_eq!(
            date,
            Date::new(reference.year(), reference.month(), reference.day())
        );
        assert_eq!(date.weekday(), reference.weekday().number_from_monday());
        assert_eq!(date.add_months(13), (reference + Months::new(13)).into());
        assert_eq!(date.to_string(), reference.to_string());
        assert_eq!(date.to_string().parse(), Ok(date));
    }
    assert_eq!(Date::checked_new(2023, 2, 29), None);
}

#[test]
fn timestamps_agree_with_chrono() {
    let mut random = fastrand::Rng::with_seed(2);
    for _ in 0..20_000 {
        let micros = random.i64(-(1 << 55)..1 << 57);
        let time = Timestamp::from_micros(micros);
        let reference = DateTime::from_timestamp_micros(micros).unwrap();
        let text = reference.to_rfc3339_opts(SecondsFormat::AutoSi, true);
        assert_eq!(text.parse(), Ok(time));
        assert_eq!(time.to_string().parse(), Ok(reference));
        assert_eq!(time.date(), reference.date_naive().into());
        assert_eq!(Timestamp::new(time.date(), time.time()), time);
    }
}
