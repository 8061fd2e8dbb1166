//! Ten kernels: their time relative to the real processor.

use crate::image::Image;
use cpu_time::median;

const KERNELS: [&str; 10] = [
    "int",
    "sieve",
    "sha256",
    "matmul_sse2",
    "interp_goto",
    "fib_callret",
    "chase",
    "x87",
    "sqrt_fp",
    "icall",
];
const ROUNDS: usize = 3;

/// Runs each kernel, or the one with this name, for about `seconds` natively.
pub(crate) fn run(seconds: f64, only: Option<&String>) {
    let image = Image::build();
    println!(
        "{:<12} {:>10} {:>8} {:>8} {:>8}",
        "kernel", "native ns", "ours", "interp.", "TCG"
    );
    let mut logarithms = [0.0; 2];
    let mut worst = (0.0, "");
    let is_chosen = |name: &str| only.is_none_or(|only| only == name);
    let kernels = (0..).zip(KERNELS).filter(|(_, name)| is_chosen(name));
    let kernels: Vec<_> = kernels.collect();
    assert!(!kernels.is_empty(), "no such kernel");
    for &(number, name) in &kernels {
        let [native, ours, interpreted, tcg] = measure(&image, number, seconds);
        println!(
            "{name:<12} {:>10.2} {:>8.2} {:>8.1} {:>8.2}",
            native * 1e9,
            ours / native,
            interpreted / native,
            tcg / native
        );
        logarithms[0] += (ours / native).ln();
        logarithms[1] += (tcg / native).ln();
        if ours / native > worst.0 {
            worst = (ours / native, name);
        }
    }
    let [ours, tcg] = logarithms.map(|sum| (sum / kernels.len() as f64).exp());
    println!(
        "geomean: ours {ours:.2}, TCG {tcg:.2}; worst {} {:.2}",
        worst.1, worst.0
    );
}

/// Seconds per iteration: native, translated, interpreted, TCG.
fn measure(image: &Image, kernel: u64, seconds: f64) -> [f64; 4] {
    let mut iterations = 1u64;
    while image.native(kernel, iterations).seconds < seconds / 8.0 {
        iterations *= 2;
    }
    iterations *= 8;
    let slow = (iterations / 32).max(1);
    let expected = image.native(kernel, slow).result;
    let mut times: [Vec<f64>; 4] = Default::default();
    for _ in 0..ROUNDS {
        let native = image.native(kernel, iterations);
        let ours = image.ours(kernel, iterations, true);
        assert_eq!(
            native.result, ours.result,
            "kernel {kernel} is wrong translated"
        );
        let interpreted = image.ours(kernel, slow, false);
        assert_eq!(
            expected, interpreted.result,
            "kernel {kernel} is wrong interpreted"
        );
        let tcg_iterations = (iterations / 4).max(1);
        let tcg = image.tcg(kernel, tcg_iterations) - image.tcg(kernel, 0);
        times[0].push(native.seconds / iterations as f64);
        times[1].push(ours.seconds / iterations as f64);
        times[2].push(interpreted.seconds / slow as f64);
        times[3].push(tcg / tcg_iterations as f64);
    }
    times.map(|mut times| median(&mut times))
}
