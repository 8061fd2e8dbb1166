//! Tests outside a guest that counts instructions. The tests of `softmetal` cover the inside.

#[test]
fn markers_are_inert_outside_counting_guest() {
    assert!(!count_all::is_counted());
    assert_eq!(count_all::measure("sum", || 2 + 3), (5, None));
    assert_eq!(count_all::section(&"long".repeat(100), || 7), 7);
}

#[cfg(feature = "criterion")]
#[test]
fn measurement_falls_back_to_wall_time() {
    use criterion::measurement::Measurement;

    let measurement = count_all::Instructions::new();
    assert_eq!(measurement.formatter().format_value(1500.0), "1.5000 µs");
    let samples = [(); 2].map(|()| measurement.to_f64(&1000));
    assert_ne!(samples[0], samples[1]);
    assert_eq!(samples.map(f64::round), [1000.0; 2]);
}
