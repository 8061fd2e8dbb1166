//! The steps that `Durable`'s workers have stored for joins, sessions, timers and expiring state.

use std::path::Path;

use chandy_lamport::{Directory, KeyGroups};
use dataflow::{
    Context, Durable, Ended, FileOutput, Generator, Job, Joined, KeyedStream, Program, Stopper,
    Stream, Time,
};
use serde::{Deserialize, Serialize};

use crate::archive::unpack;
use crate::output::assert_digest;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Event {
    customer: u64,
    time: Time,
    number: u64,
}

type CustomerOf = fn(&Event) -> u64;

#[test]
fn job_continues_from_its_steps() {
    let data = unpack("d2886ffd/data.tar.xz", &["orders"]);
    let _entered = data.enter();
    let steps = Directory::open(Path::new("orders/steps")).unwrap();
    let report = Durable::new(2).run(&job(), steps, &Stopper::default());
    let report = report.unwrap();
    assert!(report.restored);
    assert_eq!(report.ended, Ended::Finished);
    let lines = data.sorted_lines("orders/lines").join("\n") + "\n";
    assert_digest(&lines, "67ea3a44b8a60d94");
}

fn job() -> Job {
    let program = Program::new(KeyGroups::new(16).unwrap());
    let orders = paid_orders(&program);
    let visits = visits(&program);
    let baskets = forgotten_baskets(&program);
    let rare = rare_customers(&program);
    let lines = orders.union(visits).union(baskets).union(rare);
    lines.rebalance("write", 1).sink(
        |_| FileOutput::new(Path::new("orders/lines")),
        |line, bytes| bytes.extend(format!("{line}\n").bytes()),
    );
    program.job()
}

/// Returns events that are `step` apart, with a pause after every 80.
fn events(program: &Program, name: &'static str, step: Time) -> KeyedStream<Event, CustomerOf> {
    let event = move |number| Event {
        customer: number % 8,
        time: number * step + number / 80 * 200,
        number,
    };
    let open = move |task: u32| Generator::new(task.into(), 2, 300, event);
    let events = program.source(name, 2, 16, open).event_time(time_of, 10);
    events.key_by::<u64, CustomerOf>(|event| event.customer)
}

fn time_of(event: &Event) -> Time {
    event.time
}

fn paid_orders(program: &Program) -> Stream<String> {
    let payments = events(program, "payments", 3);
    let orders = events(program, "orders", 2);
    let pairs = orders.outer_join("pay", 2, payments, -5..=10, (time_of, time_of));
    pairs.map(|pair| match pair {
        Joined::Both(order, payment) => format!("paid {} by {}", order.number, payment.number),
        Joined::Left(order) => format!("unpaid {}", order.number),
        Joined::Right(payment) => format!("for nothing {}", payment.number),
    })
}

fn visits(program: &Program) -> Stream<String> {
    let visits = events(program, "visits", 5).sessions(
        "visits",
        2,
        (time_of, 30),
        || 0_u64,
        |pages, _| *pages += 1,
        |pages, more| *pages += more,
    );
    visits.map(|(customer, from, to, pages)| format!("visit {customer} {from} {to} {pages}"))
}

fn forgotten_baskets(program: &Program) -> Stream<String> {
    events(program, "baskets", 4).process(
        "forgotten",
        2,
        Vec::new,
        |_, times: &mut Vec<Time>, event, context: &mut Context<'_, String>| {
            times.push(event.time);
            context.delete_timer(event.time);
            context.set_timer(event.time + 100);
        },
        |customer, times, now, context| {
            times.retain(|time| *time > now - 100);
            if times.iter().all(|time| *time > now) {
                let is_due = context.watermark() >= now;
                context.emit(format!("forgotten {customer} at {now}, {is_due}"));
            }
            if times.is_empty() {
                context.clear();
            }
        },
    )
}

fn rare_customers(program: &Program) -> Stream<String> {
    events(program, "rare", 9).stateful_with_expiry(
        "rare",
        2,
        (time_of, 50),
        || 0_u64,
        |customer, seen, _, lines: &mut Vec<String>| {
            *seen += 1;
            lines.push(format!("seen {customer} {seen}"));
        },
    )
}
