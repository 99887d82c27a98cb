//! Compares the processor time of the same work for an input and for one of ten times its size.
//!
//! Each test is beside the code that it measures, and its name ends with `…_scales`. It fails if the time grows much
//! faster than the input, as that of a search within a loop does.

use std::hint::black_box;
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};

/// The most time for ten times the input, as a multiple. Work that sorts takes about 13 times as long, and large inputs
/// do not fit into the processor's cache. Work that compares each item with each other one takes 100 times as long.
const MOST: u32 = 30;

/// The best of these tries counts: the others may have waited for memory that another program uses.
const TRIES: usize = 5;

/// Asserts that `work` takes at most [`MOST`] times as long with `10 * size` items as with `size`.
pub fn expect_linear<I, O>(size: usize, input: impl Fn(usize) -> I, work: impl Fn(&I) -> O) {
    let used = || Duration::from(clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).unwrap());
    let least = |size: usize| {
        let input = input(size);
        let once = || {
            let before = used();
            black_box(work(black_box(&input)));
            used() - before
        };
        (0..TRIES).map(|_| once()).min().unwrap()
    };
    let (few, many) = (least(size), least(10 * size));
    assert!(many < few * MOST, "{size} items take {few:?}, ten times as many {many:?}");
}

#[test]
#[should_panic(expected = "ten times as many")]
fn a_search_within_a_loop_is_found() {
    let numbers = |size: usize| (0..size).collect::<Vec<_>>();
    expect_linear(300, numbers, |numbers| numbers.iter().filter(|one| numbers.iter().all(|it| it <= *one)).count());
}
