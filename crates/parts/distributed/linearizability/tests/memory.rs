//! Checks the memory that large values take. This test is a separate program because it counts all
//! allocations.

use linearizability::nullable_register_history;
use test_support::{HeapMeter, sized};

#[global_allocator]
static HEAP: HeapMeter = HeapMeter;

#[test]
fn large_value_takes_memory_in_proportion_to_its_size() {
    let doublings = sized(16, 22);
    let ones = "1 ".repeat(1 << doublings);
    let tree = (0..doublings).fold("1".to_owned(), |half, _| format!("[{half} {half}]"));
    let write = |fields: String| format!("{{:process 0 :type :invoke :f :write {fields}}}");
    for (text, is_valid) in [
        (write(format!(":value [{ones}]")), true),
        (write(format!(":value {tree}")), true),
        (write(format!(":value 1 :error {{{ones}}}")), true),
        (write(format!(":value 1 :nodes #{{{ones}}}")), true),
        (write(format!(":value 1 {ones}")), false),
        (format!("[{ones}]"), false),
        (ones.clone(), false),
    ] {
        let (history, bytes) = HEAP.peak_growth(|| nullable_register_history(&text));
        assert_eq!(history.is_ok(), is_valid, "{text:.60}");
        assert!(bytes <= 5 * text.len(), "{text:.60} took {bytes} bytes");
    }
}
