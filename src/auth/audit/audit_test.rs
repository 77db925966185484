//! Tests of the audit log on real files: tamper detection, crash recovery and full disks.

use std::os::unix::fs::PermissionsExt as _;

use tempfile::TempDir;

use super::*;

const NOON: WallTime = WallTime::from_millis(1_750_000_000_000);
const DAY: Duration = Duration::from_secs(24 * 3600);

fn call(action: &str, resource: &str) -> AuditCall {
    AuditCall {
        who: "operator".to_owned(),
        action: action.to_owned(),
        resource: resource.to_owned(),
        ..AuditCall::default()
    }
}

/// An audit log in a temporary directory. Files rotate after the batch that exceeds
/// `file_bytes_max`.
struct Fixture {
    dir: TempDir,
    file_bytes_max: u64,
    auth_key: Arc<AuthKey>,
}

impl Fixture {
    fn new(file_bytes_max: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("auth.key");
        AuthKey::create(&path).unwrap();
        let auth_key = Arc::new(AuthKey::load(&path).unwrap().unwrap());
        Self {
            dir,
            file_bytes_max,
            auth_key,
        }
    }

    fn open(&self, has_room: bool) -> AuditLog {
        let node = "us-east-1".parse().unwrap();
        let has_room = Box::new(move || has_room);
        let log = AuditLog::start_with_file_size(self.file_bytes_max, self.dir.path(), node, has_room);
        let log = log.unwrap();
        log.configure(&AuditOptions::default(), Some(Arc::clone(&self.auth_key)));
        log
    }

    fn files(&self) -> Vec<PathBuf> {
        let files = file::files(&self.dir.path().join(AUDIT_DIR)).unwrap();
        files.into_iter().map(|(_, path)| path).collect()
    }

    fn lines(&self) -> Vec<AuditLine> {
        let text: Vec<u8> = read_files(self.dir.path())
            .unwrap()
            .flat_map(Result::unwrap)
            .collect();
        let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        lines.map(|line| serde_json::from_slice(line).unwrap()).collect()
    }

    fn verify(&self, heads: &[String]) -> AuditReport {
        verify(self.dir.path(), Some(&self.auth_key), heads).unwrap()
    }

    /// Modifies a file, verifies the log and restores the file. Returns the first finding with and
    /// without `auth.key`.
    fn findings_after(&self, path: &Path, heads: &[String], change: impl Fn(&str) -> String) -> [String; 2] {
        let before = fs::read_to_string(path).unwrap();
        let changed = change(&before);
        assert_ne!(changed, before);
        fs::write(path, changed).unwrap();
        let found = [Some(&*self.auth_key), None]
            .map(|auth_key| verify(self.dir.path(), auth_key, heads).unwrap().findings);
        fs::write(path, before).unwrap();
        found.map(|findings| findings.into_iter().next().unwrap_or_default())
    }
}

/// Returns the lines of `text` at the indexes in `order`.
fn in_order(text: &str, order: &[usize]) -> String {
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    order.iter().map(|index| lines[*index]).collect()
}

#[tokio::test]
async fn detects_modification_removal_reordering_and_truncation() {
    let fixture = Fixture::new(u64::MAX);
    let log = fixture.open(true);
    for name in ["ada", "bob", "eve", "kim"] {
        log.record_intent(NOON, &call("key.create", name)).await.unwrap();
    }
    let heads = [log.head().await.unwrap()];
    let report = fixture.verify(&heads);
    assert_eq!((report.lines, report.findings.len()), (4, 0), "{report:?}");
    let path = &fixture.files()[0];
    assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o777, 0o600);

    type Change<'a> = (&'a dyn Fn(&str) -> String, &'a str);
    let changes: [Change<'_>; 6] = [
        (&|text| text.replace("bob", "bib"), "line 2 was changed"),
        (&|text| in_order(text, &[0, 2, 3]), "line 2 is out of place"),
        (&|text| in_order(text, &[0, 2, 1, 3]), "line 2 is out of place"),
        (&|text| in_order(text, &[1, 2, 3]), "starts with line 2"),
        (
            &|text| in_order(text, &[0, 1]),
            "ends with line 2, but other nodes have recorded line 4",
        ),
        (
            &|text| text.replace("{\"sequence\":3", "{sequence:3"),
            "line 3 was changed",
        ),
    ];
    for (change, found) in changes {
        for finding in fixture.findings_after(path, &heads, change) {
            assert!(finding.contains(found), "{found:?}: {finding}");
        }
    }
    // No later line holds the hash of the last line. Without auth.key, only the heads stored on
    // other nodes reveal a change to it.
    let change = |text: &str| text.replace("kim", "tim");
    let [with_key, without] = fixture.findings_after(path, &[], change);
    assert!(
        with_key.contains("line 4 was changed") && without.is_empty(),
        "{with_key} {without}"
    );
    let [_, without] = fixture.findings_after(path, &heads, change);
    assert!(without.contains("line 4 was changed"), "{without}");
}

#[tokio::test]
async fn rotated_log_verifies_and_records_file_expiry() {
    let fixture = Fixture::new(1);
    let log = fixture.open(true);
    for day in 0..3 {
        let now = NOON.plus(DAY * day);
        log.record_intent(now, &call("link.pause", "eu-west"))
            .await
            .unwrap();
    }
    assert!(log.head().await.unwrap().contains("\"sequence\":3"));
    assert!(fixture.verify(&[]).findings.is_empty());
    let first = fixture.files()[0].clone();
    let saved = fs::read(&first).unwrap();
    fs::remove_file(&first).unwrap();
    let report = fixture.verify(&[]);
    assert!(report.findings[0].contains("starts with line 2"), "{report:?}");
    fs::write(&first, saved).unwrap();

    // A file expires once the next file's first line is more than a year old. In the first
    // iteration, that line is exactly a year old.
    let year = AuditOptions::default().retention;
    for (now, first) in [(NOON.plus(year + DAY), 1), (NOON.plus(year + DAY * 2), 2)] {
        log.record_intent(now, &call("link.resume", "eu-west"))
            .await
            .unwrap();
        let report = fixture.verify(&[]);
        assert!(report.findings.is_empty(), "{report:?}");
        assert_eq!(fixture.lines()[0].sequence, first);
    }
}

#[tokio::test]
async fn torn_line_is_truncated_on_restart() {
    let fixture = Fixture::new(u64::MAX);
    let first = fixture.open(true);
    first.record_intent(NOON, &call("key.revoke", "1")).await.unwrap();
    let path = &fixture.files()[0];
    let torn = fs::read_to_string(path).unwrap() + "{\"sequence\":2,";
    fs::write(path, torn).unwrap();
    assert!(fixture.verify(&[]).notes[0].contains("is incomplete"));

    let second = fixture.open(true);
    second
        .record_intent(NOON, &call("key.revoke", "2"))
        .await
        .unwrap();
    let report = fixture.verify(&[]);
    assert!(
        report.findings.is_empty() && report.notes[0].contains("14 bytes"),
        "{report:?}"
    );
    let actions = fixture.lines().into_iter().map(|line| line.call.action);
    assert!(actions.eq(["key.revoke", "audit.truncate", "key.revoke"]));
}

#[tokio::test]
async fn changes_fail_while_the_log_is_unwritable() {
    let fixture = Fixture::new(u64::MAX);
    let dir = fixture.dir.path().join(AUDIT_DIR);
    fs::write(&dir, "not a directory").unwrap();
    let log = fixture.open(true);
    let rejected = log.record_intent(NOON, &call("node.remove", "us-east-2")).await;
    assert!(matches!(rejected, Err(AuditError::Write { .. })), "{rejected:?}");
    assert!(log.failures() > 0 && log.head().await.is_none());
    fs::remove_file(&dir).unwrap();
    log.record_intent(NOON, &call("node.remove", "us-east-2"))
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn write_times_out_on_a_hung_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (unblock, disk) = std::sync::mpsc::channel::<()>();
    let has_room = Box::new(move || disk.recv().is_ok());
    let log = AuditLog::start(dir.path(), "us-east-1".parse().unwrap(), has_room).unwrap();
    let late = log.record_intent(NOON, &call("key.revoke", "1")).await;
    assert!(matches!(late, Err(AuditError::TimedOut)), "{late:?}");
    assert_eq!(log.failures(), 1);
    drop(unblock);
}

#[tokio::test]
async fn full_disk_logs_only_admin_changes_and_rejections_are_throttled() {
    let fixture = Fixture::new(u64::MAX);
    let log = fixture.open(false);
    log.record_optional(NOON, call("register.put", "shop/k"), 204);
    log.record_intent(NOON, &call("link.resume", "eu-west"))
        .await
        .unwrap();
    log.record_outcome(NOON, call("link.resume", "eu-west"), 204)
        .await;
    log.head().await.unwrap();
    let lines: Vec<String> = fixture
        .lines()
        .into_iter()
        .map(|line| line.call.action + " " + &line.outcome)
        .collect();
    assert_eq!(lines, ["link.resume requested", "link.resume 204"]);
    assert_eq!(log.dropped(), 1);

    let fixture = Fixture::new(u64::MAX);
    let log = fixture.open(true);
    let allowed = u64::from(limits::AUDIT_REJECTIONS_PER_MINUTE);
    let source = ThrottleKey {
        client: ThrottleClient::Anonymous(None),
        is_administrative: true,
        status: 401,
    };
    log.record_rejection(NOON, call("key.list", ""), source);
    log.head().await.unwrap();
    for _ in 1..allowed + 5 {
        log.record_rejection(NOON, call("key.list", ""), source);
    }
    log.head().await.unwrap();
    // Throttled lines do not count as dropped in the metric, because any client can cause them.
    assert_eq!((fixture.lines().len() as u64, log.dropped()), (allowed + 1, 0));
    let summary = fixture.lines().pop().unwrap().call;
    assert_eq!(
        (summary.action.as_str(), summary.resource.as_str()),
        ("audit.dropped", "5")
    );
    log.record_rejection(NOON.plus(Duration::from_secs(60)), call("key.list", ""), source);
    log.head().await.unwrap();
    assert_eq!(fixture.lines().pop().unwrap().call.action, "key.list");
}

#[tokio::test]
async fn rollback_is_detected_from_the_published_head() {
    let fixture = Fixture::new(u64::MAX);
    let log = fixture.open(true);
    log.record_intent(NOON, &call("key.create", "ada")).await.unwrap();
    let copy = fs::read(&fixture.files()[0]).unwrap();
    log.record_intent(NOON, &call("key.create", "eve")).await.unwrap();
    let head = log.head().await.unwrap();
    assert!(!head.contains("\"eve\""), "all regions store the head: {head}");
    assert_eq!(log.find_missing_head(&head).unwrap(), None);
    fs::write(&fixture.files()[0], copy).unwrap();
    let log = fixture.open(true);
    assert_eq!(log.find_missing_head(&head).unwrap(), Some(2));
    assert_eq!(
        log.find_missing_head(&head.replace("noted", "forged")).unwrap(),
        None,
        "a forged head is ignored"
    );
    log.record_lost(NOON, 2).await;
    log.head().await.unwrap();
    assert!(fixture.verify(&[]).findings[0].contains("had lost lines"));
}

#[test]
fn line_format_matches_golden_text() {
    let mut line = AuditLine {
        sequence: 1,
        time: "2026-11-21T10:08:01.000Z".to_owned(),
        node: "us-east-1".parse().unwrap(),
        call: AuditCall {
            name: Some("ada".to_owned()),
            tenant: Some("acme".parse().unwrap()),
            address: Some("10.0.0.7".parse().unwrap()),
            parameters: [("role".to_owned(), "reader".to_owned())].into(),
            request: "7".to_owned(),
            ..call("key.create", "a\n")
        },
        outcome: "requested".to_owned(),
        previous: String::new(),
    };
    let text = line.seal(None);
    let expected = "{\"sequence\":1,\"time\":\"2026-11-21T10:08:01.000Z\",\"node\":\"us-east-1\",\"who\":\"operator\",\"name\":\"ada\",\"tenant\":\"acme\",\
        \"address\":\"10.0.0.7\",\"action\":\"key.create\",\"resource\":\"a\\n\",\"parameters\":{\"role\":\"reader\"},\"request\":\"7\",\
        \"outcome\":\"requested\",\"previous\":\"\"}";
    assert_eq!(text, expected);
    assert_eq!(serde_json::from_str::<AuditLine>(&text).unwrap(), line);
    // Matches the output of `printf '' | sha256sum`.
    assert!(line::hash(b"").starts_with("e3b0c44298fc1c14"));
    // Untrusted input is truncated at a character boundary.
    line.call.resource = "é".repeat(limits::AUDIT_TEXT_BYTES_MAX);
    line.call.truncate_fields(limits::AUDIT_TEXT_BYTES_MAX);
    assert!(line.call.resource.len() <= limits::AUDIT_TEXT_BYTES_MAX + '…'.len_utf8());
    assert!(line.call.resource.ends_with("é…"));
    let many = (0..limits::AUDIT_TEXT_BYTES_MAX).map(|number| (number.to_string(), "x".to_owned()));
    line.call.parameters = many.collect();
    line.call.truncate_fields(limits::AUDIT_TEXT_BYTES_MAX);
    let remaining: usize = line
        .call
        .parameters
        .iter()
        .map(|(name, value)| name.len() + value.len())
        .sum();
    assert!(
        (1..=limits::AUDIT_TEXT_BYTES_MAX + 2 * '…'.len_utf8()).contains(&remaining),
        "{remaining}"
    );
}

#[tokio::test]
async fn panic_fails_one_batch_and_keeps_the_log_intact() {
    let fixture = Fixture::new(u64::MAX);
    let batches = AtomicU64::new(0);
    let has_room = Box::new(move || {
        assert_ne!(batches.fetch_add(1, Ordering::Relaxed), 1, "injected panic");
        true
    });
    let log = AuditLog::start(fixture.dir.path(), "us-east-1".parse().unwrap(), has_room).unwrap();
    log.configure(&AuditOptions::default(), Some(Arc::clone(&fixture.auth_key)));
    log.record_intent(NOON, &call("key.create", "ada")).await.unwrap();
    let rejected = log.record_intent(NOON, &call("key.create", "bob")).await;
    assert!(matches!(rejected, Err(AuditError::Write { .. })), "{rejected:?}");
    log.record_intent(NOON, &call("key.create", "eve")).await.unwrap();
    assert_eq!((log.failures(), log.dropped()), (1, 1));
    let report = fixture.verify(&[log.head().await.unwrap()]);
    assert_eq!((report.lines, report.findings.len()), (2, 0), "{report:?}");
}

#[test]
fn floods_on_a_slow_disk_do_not_drop_the_entries_of_others() {
    let dir = tempfile::tempdir().unwrap();
    let (_resume, stalled) = std::sync::mpsc::channel::<()>();
    let has_space = Box::new(move || stalled.recv().is_ok());
    let log = AuditLog::start(dir.path(), "us-east-1".parse().unwrap(), has_space).unwrap();
    let record = |who: &str, tenant: Option<&str>| {
        let request = AuditCall {
            who: who.to_owned(),
            tenant: tenant.map(|name| name.parse().unwrap()),
            ..call("register.get", "shop/k")
        };
        log.record_optional(NOON, request, 200);
    };
    for _ in 0..limits::AUDIT_LINES_QUEUED_MAX {
        record("anonymous", None);
        record("key", Some("hostile"));
    }
    let dropped = log.dropped();
    assert_ne!(dropped, 0);
    record("key", Some("victim"));
    record("operator", None);
    assert_eq!(log.dropped(), dropped);
}
