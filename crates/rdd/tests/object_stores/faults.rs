//! Datasets in a store that denies requests, and delays or loses answers.

#[path = "../../../parts/internal/blocking-store/tests/s3_server/mod.rs"]
mod s3_server;

use std::sync::{Arc, Barrier};
use std::time::Duration;

use rdd::{Context, JobError, Objects, Storage};

use self::s3_server::Fault::{self, ErrorAfterEffect, LostAnswer, Silence, Status};
use self::s3_server::Operation::{
    self, CompleteUpload, CreateUpload, Delete, Get, Head, List, Put, PutIfAbsent, UploadPart,
};
use self::s3_server::Server;
use crate::datasets::assert_fails;

const ALWAYS: usize = usize::MAX;
const SAVED: [[&str; 2]; 3] = [
    ["out/_SUCCESS", ""],
    ["out/part-00000", "a\n"],
    ["out/part-00001", "b\n"],
];
/// Each kind of request of a save, with a part of its key.
const REQUESTS: [(Operation, &str); 9] = [
    (Head, "out"),
    (List, "out"),
    (PutIfAbsent, "_INCOMPLETE"),
    (CreateUpload, "part-00001"),
    (Put, ".attempt"),
    (UploadPart, "part-00001"),
    (Get, "_INCOMPLETE"),
    (CompleteUpload, "part-00001"),
    (Put, "_SUCCESS"),
];

fn start() -> (Server, Objects) {
    let server = Server::start();
    let objects = Objects::at_with("s3://bucket", server.variables()).unwrap();
    (server, objects)
}

fn save(objects: &Objects) -> Result<(), JobError> {
    let letters = Context::local(2).unwrap().parallelize(['a', 'b'], 2);
    letters.save_as_text_file(objects.location("out"))
}

fn read(objects: &Objects, name: &str) -> Result<Vec<String>, JobError> {
    Context::local(2)
        .unwrap()
        .text_file(objects.location(name), 1)
        .collect()
}

#[test]
fn rights_on_the_prefix_and_small_requests_suffice() {
    let server = Server::start();
    server.limit_rights_to("team/");
    let objects = Objects::at_with("s3://bucket/team", server.variables()).unwrap();
    super::check_store(&objects);
    let large = b"123456789".repeat(1 << 20);
    for bytes in [&large[..], b""] {
        objects.write("checkpoint", bytes).unwrap();
        assert!(objects.read("checkpoint").unwrap() == bytes);
    }
    assert_eq!(server.open_uploads(), 0);
}

#[test]
fn role_may_be_limited_to_one_dataset_or_object() {
    let (server, objects) = start();
    server.limit_rights_to("out/");
    save(&objects).unwrap();
    for name in ["out", "out/", "out/part-*"] {
        assert_eq!(read(&objects, name).unwrap(), ["a", "b"]);
    }
    assert_fails(read(&objects, "other"), "a right is missing");
    server.fail(List, "", ALWAYS, Status(403));
    assert_eq!(read(&objects, "out/part-00001").unwrap(), ["b"]);
    assert_fails(read(&objects, "out"), "403");
}

#[test]
fn save_survives_the_loss_of_any_answer() {
    for fault in [LostAnswer, ErrorAfterEffect] {
        for (operation, key) in REQUESTS.into_iter().chain([(Delete, "_INCOMPLETE")]) {
            let (server, objects) = start();
            server.fail(operation, key, 1, fault.clone());
            assert_eq!(save(&objects), Ok(()), "{operation:?} {key}");
            assert!(server.requests(operation, key) > 1, "{operation:?} {key}");
            assert_eq!(server.objects(), SAVED);
        }
    }
}

#[test]
fn cut_answers_and_transient_refusals_are_retried() {
    for (operation, fault) in [
        (List, Fault::CutAnswer),
        (Delete, Fault::CutAnswer),
        (PutIfAbsent, Fault::Code(400, "RequestTimeout")),
        (PutIfAbsent, Fault::Code(409, "ConditionalRequestConflict")),
    ] {
        let (server, objects) = start();
        server.fail(operation, "out", 1, fault);
        assert_eq!(save(&objects), Ok(()), "{operation:?}");
        assert_eq!(server.objects(), SAVED);
    }
}

#[test]
fn lock_of_unknown_state_is_reported() {
    let (server, objects) = start();
    server.fail(PutIfAbsent, "", 1, LostAnswer);
    server.fail(Get, "_INCOMPLETE", ALWAYS, Status(400));
    assert_fails(save(&objects), "out/_INCOMPLETE may be left");
}

#[test]
fn marker_of_a_directory_is_no_file() {
    let (_server, objects) = start();
    // As a file, this would be a truncated archive.
    objects.write("in/a.gz", b"").unwrap();
    objects.write("in/a.gz/part", b"a").unwrap();
    assert_eq!(read(&objects, "in").unwrap(), ["a"]);
}

#[test]
fn failed_save_leaves_nothing_or_says_so() {
    for (operation, key) in REQUESTS {
        let (server, objects) = start();
        server.fail(operation, key, ALWAYS, Status(400));
        let error = save(&objects).unwrap_err().to_string();
        // Only a save that cannot read its lock is unable to remove it.
        assert_eq!(
            error.contains("output is left"),
            operation == Get,
            "{error}"
        );
        assert_eq!(server.objects().is_empty(), operation != Get, "{error}");
        assert_eq!(server.open_uploads(), 0, "{error}");
    }
}

#[test]
fn tasks_are_retried_after_errors_of_the_store() {
    let (server, objects) = start();
    server.fail(UploadPart, "part-00001", 3, Status(400));
    save(&objects).unwrap();
    assert_eq!(server.objects(), SAVED);
    assert_eq!(server.open_uploads(), 0);
    server.fail(Get, "part-00001", 3, Status(400));
    assert_eq!(read(&objects, "out").unwrap(), ["a", "b"]);
}

#[test]
fn store_without_conditional_writes_is_asked_once() {
    let (server, objects) = start();
    server.fail(PutIfAbsent, "", ALWAYS, Status(501));
    save(&objects).unwrap();
    assert_eq!(server.objects(), SAVED);
    assert_eq!(server.requests(PutIfAbsent, ""), 1);
}

#[test]
fn without_deletes_only_the_parts_hold_data() {
    let (server, objects) = start();
    server.fail(Delete, "", ALWAYS, Status(403));
    save(&objects).unwrap();
    let all: String = server.objects().into_iter().map(|[_, text]| text).collect();
    assert_eq!(all, "a\nb\n");
    assert_eq!(read(&objects, "out").unwrap(), ["a", "b"]);
}

#[test]
fn failed_clean_up_is_reported_and_keeps_the_dataset() {
    let (server, objects) = start();
    server.fail(Delete, "", ALWAYS, Status(403));
    server.fail(Put, "_INCOMPLETE", ALWAYS, Status(403));
    assert_fails(save(&objects), "complete, but temporary files are left");
    assert_eq!(read(&objects, "out").unwrap(), ["a", "b"]);
}

#[test]
fn unanswered_look_for_a_marker_fails_the_listing() {
    for (operation, key) in [(Head, "_INCOMPLETE"), (List, "_delta_log")] {
        let (server, objects) = start();
        objects.write("in/day=1/a", b"a").unwrap();
        server.fail(operation, key, ALWAYS, Status(400));
        assert_fails(read(&objects, "in/day=1"), key);
    }
}

#[test]
fn directories_are_listed_concurrently() {
    let (server, objects) = start();
    let days: Vec<_> = (10..26).map(|day| day.to_string()).collect();
    for day in &days {
        objects
            .write(&format!("in/day={day}/a"), day.as_bytes())
            .unwrap();
    }
    server.fail(List, "day=", 16, Fault::WaitFor(Arc::new(Barrier::new(16))));
    assert_eq!(read(&objects, "in").unwrap(), days);
    assert_eq!(server.requests(List, "day="), 16);
}

#[test]
#[ignore = "`.ci/run s3` runs it, because it takes 35 seconds"]
fn long_s3_requests_time_out_only_without_progress() {
    let ((slow, objects), (silent, others)) = (start(), start());
    let (bytes, fault) = (vec![7; 1 << 20], Fault::Slow(Duration::from_secs(35)));
    objects.write("down", &bytes).unwrap();
    slow.fail(Get, "down", 1, fault.clone());
    slow.fail(Put, "up", 1, fault);
    silent.fail(PutIfAbsent, "", 1, Silence);
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(objects.read("down").unwrap() == bytes));
        scope.spawn(|| objects.write("up", &bytes).unwrap());
        save(&others).unwrap();
    });
    assert_eq!(
        [slow.requests(Get, "down"), slow.requests(Put, "up")],
        [1, 1]
    );
    assert_eq!(silent.objects(), SAVED);
}

fn overwrite(objects: &Objects) -> Result<(), JobError> {
    let letters = Context::local(2).unwrap().parallelize(['c', 'd'], 2);
    letters.save_as_text_file(objects.location("out").overwrite())
}

#[test]
fn failed_overwrite_leaves_the_old_dataset() {
    for (operation, key) in [
        (PutIfAbsent, "_INCOMPLETE"),
        (UploadPart, "part-00001-"),
        (Delete, "_SUCCESS"),
        (CompleteUpload, "part-00001-"),
    ] {
        let (server, objects) = start();
        save(&objects).unwrap();
        server.fail(operation, key, ALWAYS, Status(403));
        assert_fails(overwrite(&objects), "cannot write");
        assert_eq!(server.objects(), SAVED, "{operation:?} {key}");
        assert_eq!(server.open_uploads(), 0);
    }
}

#[test]
fn overwrite_that_cannot_delete_an_old_part_says_how_to_finish() {
    let (server, objects) = start();
    save(&objects).unwrap();
    server.fail(Delete, "out/part-00001", ALWAYS, Status(403));
    assert_fails(overwrite(&objects), "follow its text");
    assert_fails(read(&objects, "out"), "_INCOMPLETE");
    assert_fails(overwrite(&objects), "another save");
    let instructions = String::from_utf8(objects.read("out/_INCOMPLETE").unwrap()).unwrap();
    assert!(
        instructions.ends_with("\npart-00000\npart-00001\n"),
        "{instructions}"
    );
    let has_content = |text: &str| server.objects().iter().any(|object| object[1] == text);
    assert!(has_content("c\n") && has_content("d\n"));
}
