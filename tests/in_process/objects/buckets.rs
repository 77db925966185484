//! Tests bucket creation, deletion and anonymous access.

use std::sync::Arc;

use atoll_cluster::metadata::PolicyBudget;
use atoll_cluster::tables::setting_record;
use atoll_coordinator::namespaces::store_settings;
use atoll_coordinator::request::Executor;
use atoll_core::format::namespace::{Setting, StoredHome, StoredSetting, StoredTakeover};
use atoll_core::model::RequestError;
use atoll_core::model::health::RegionState;
use atoll_core::model::ids::{Key, Namespace};
use atoll_core::model::namespaces::NamespaceChange;
use atoll_core::model::objects::bucket::{Bucket, BucketChange, ObjectQuery, POLICY};
use atoll_core::model::objects::object::{ObjectVersion, null_version};
use atoll_core::model::request::{
    Action, Operation, Precondition, Query, Request, Transaction, WriteRequest,
};
use atoll_core::model::results::QueryResult;
use atoll_core::model::security::Principal;
use atoll_core::model::security::policy::{Permission, RequestContext};

use crate::harness::s3_client::{assert_s3_error, send, texts};
use crate::harness::{ClusterNode, DEADLINE, TestCluster, until};

fn photos() -> Namespace {
    Namespace::bucket(None, "my.photos").unwrap()
}

async fn configure(
    executor: &Executor,
    home: Option<&str>,
    bucket: BucketChange,
) -> Result<QueryResult, RequestError> {
    let change = NamespaceChange {
        home_region: Some(home.map(|home| home.parse().unwrap())),
        bucket: Some(Box::new(bucket)),
        ..NamespaceChange::default()
    };
    let request = Request::new(photos(), Action::Configure(change, None));
    executor.execute_direct(&request).await
}

async fn write(executor: &Executor, operation: Operation) {
    let key = Key::new("a/b").unwrap();
    let transaction = Transaction {
        bucket: None,
        writes: vec![WriteRequest::new(photos(), key, Precondition::None, operation)],
        idempotency: None,
    };
    let request = Request::new(photos(), Action::Write(transaction));
    match executor.execute_direct(&request).await.unwrap() {
        QueryResult::Written(written) => assert!(written.outcome.is_ok()),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn bucket_is_created_once_and_deleted_only_when_empty() {
    let node = TestCluster::single_node().start_isolated().await;
    let executor = node.executor();
    let namespaces = &node.handles().namespaces;
    let create = || BucketChange::Create(Bucket::default());
    let without_home = configure(executor, None, create()).await;
    assert!(
        matches!(without_home, Err(RequestError::Invalid(_))),
        "{without_home:?}"
    );
    configure(executor, Some("us"), create()).await.unwrap();
    assert_eq!(namespaces.buckets(), [(photos(), Arc::<Bucket>::default())]);
    let again = configure(executor, Some("us"), create()).await;
    assert!(matches!(again, Err(RequestError::Conflict(_))), "{again:?}");

    // A delete marker is hidden from object listings but still makes the bucket non-empty.
    let marker = Operation::PutObject {
        version: Arc::new(ObjectVersion::delete_marker()),
        keeps_versions: false,
    };
    write(executor, marker).await;
    let not_empty = configure(executor, Some("us"), BucketChange::Delete).await;
    assert!(
        matches!(not_empty, Err(RequestError::Conflict(_))),
        "{not_empty:?}"
    );
    assert_eq!(namespaces.buckets().len(), 1);

    let id = null_version();
    write(executor, Operation::RemoveObjectVersion { id }).await;
    configure(executor, Some("us"), BucketChange::Delete)
        .await
        .unwrap();
    assert!(namespaces.buckets().is_empty());
    let missing = configure(executor, Some("us"), BucketChange::Delete).await;
    assert!(matches!(missing, Err(RequestError::NotFound(_))), "{missing:?}");
}

#[tokio::test(start_paused = true)]
async fn policy_that_cannot_be_parsed_degrades_the_region_until_it_is_removed() {
    let node = TestCluster::single_node().start_isolated().await;
    let executor = node.executor();
    let create = BucketChange::Create(Bucket::default());
    configure(executor, Some("us"), create).await.unwrap();
    for (policy, state) in [(Some("{"), RegionState::Degraded), (None, RegionState::Healthy)] {
        let change = BucketChange::Change {
            versioning: None,
            documents: [(POLICY.to_owned(), policy.map(str::to_owned))].into(),
        };
        configure(executor, Some("us"), change).await.unwrap();
        let response = node.api("GET /v1/cluster/status", &[], "").await;
        let status = response.expect(200).json().to_string();
        let is_reported = status.contains("Replace the policy of bucket");
        assert_eq!(is_reported, policy.is_some(), "{status}");
        until(async || node.handles().health_checker.check().state == state).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_one_of_several_concurrent_tenants_gets_a_global_name() {
    let cluster = TestCluster::two_regions().start_with_bucket().await;
    let creating = cluster.nodes().iter().enumerate().map(async |(tenant, site)| {
        let change = NamespaceChange {
            home_region: Some(Some(site.handles().identity.region)),
            bucket: Some(Box::new(BucketChange::Create(Bucket::default()))),
            claims_global_name: true,
            ..NamespaceChange::default()
        };
        let bucket = format!("tenant{tenant}/shared").parse().unwrap();
        let request = Request {
            principal: Principal::Operator,
            timeout: DEADLINE,
            ..Request::new(bucket, Action::Configure(change, None))
        };
        site.executor().execute_direct(&request).await
    });
    let results = futures_util::future::join_all(creating).await;
    let created = results.iter().filter(|result| result.is_ok());
    assert_eq!(created.count(), 1, "{results:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delete_bucket_fails_if_another_region_has_objects() {
    let cluster = TestCluster::two_regions().start_with_bucket().await;
    let eu = cluster.nodes_of("eu");
    let us = cluster.node("us-1");
    let call = async |site: &ClusterNode, target: &str| site.s3(target, &[], "").await;
    call(&eu[0], "PUT /photos/k").await.expect(200);
    assert_s3_error(&call(us, "DELETE /photos").await, 409, "BucketNotEmpty");
    call(&eu[1], "DELETE /photos/k").await.expect(204);
    call(us, "DELETE /photos").await.expect(204);
    assert_s3_error(&call(us, "GET /photos").await, 404, "NoSuchBucket");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn existing_bucket_can_be_created_again_without_its_home_region() {
    let mut cluster = TestCluster::builder()
        .region("eu", 1)
        .region("us", 1)
        .start()
        .await;
    cluster.node("us-1").s3("PUT /photos", &[], "").await.expect(200);
    cluster.node("eu-1").s3("GET /photos", &[], "").await.expect(200);
    cluster.stop_node("us-1").await;
    cluster.node("eu-1").s3("PUT /photos", &[], "").await.expect(200);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delete_bucket_fails_if_region_is_unreachable() {
    let mut cluster = TestCluster::builder()
        .region("za", 1)
        .region("eu", 3)
        .region("us", 1)
        .prepare();
    cluster.start_nodes(&["eu-1", "eu-2", "eu-3", "us-1"]).await;
    cluster.create_bucket().await;
    let us = cluster.node("us-1");
    let deleted = send(us, "DELETE /photos", &[], "").await;
    assert_s3_error(&deleted, 503, "ServiceUnavailable");
    let message = texts(&deleted, "Message")[0];
    assert!(message.contains("za, which may have changes"), "{message}");
    send(us, "GET /photos", &[], "").await.expect(200);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn public_bucket_policy_allows_anonymous_access() {
    let builder = TestCluster::single_node().ports(|_, mut ports| {
        ports.access.anonymous_role = None;
        ports
    });
    let node = builder.start_isolated().await;
    let create = BucketChange::Create(Bucket::default());
    configure(node.executor(), Some("us"), create).await.unwrap();
    let is_denied = |permission| {
        let query = ObjectQuery::Version {
            bucket: photos(),
            key: Key::new("a").unwrap(),
            id: None,
        };
        let context = RequestContext {
            permission: Some(permission),
            values: Vec::new(),
        };
        let request = Request {
            principal: Principal::Anonymous,
            context: Some(Box::new(context)),
            ..Request::new(photos(), Action::Read(Query::Objects(query)))
        };
        node.handles()
            .authorizer
            .authorize(&request, &PolicyBudget::default())
            .is_err()
    };
    let public = r#"{"Statement": {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::my.photos/*"}}"#;
    for (text, is_public) in [
        (None, false),
        (Some(public), true),
        (Some("unknown future format"), false),
        (Some(public), true),
        (None, false),
    ] {
        let change = BucketChange::Change {
            versioning: None,
            documents: [("policy".to_owned(), text.map(str::to_owned))].into(),
        };
        configure(node.executor(), Some("us"), change).await.unwrap();
        assert_eq!(!is_denied(Permission::GetObject), is_public, "{text:?}");
        // Deleting an object starts with the same query but needs a different permission.
        assert!(is_denied(Permission::DeleteObject));
    }
}

fn bucket_owned_by(owner: &str) -> Bucket {
    Bucket {
        owner: owner.to_owned(),
        ..Bucket::default()
    }
}

#[tokio::test(start_paused = true)]
async fn delete_rollback_preserves_recreated_bucket() {
    let node = TestCluster::single_node().start_isolated().await;
    let executor = node.executor();
    let photos = Namespace::bucket(None, "photos").unwrap();
    let create = NamespaceChange {
        home_region: Some(Some(node.handles().identity.region)),
        bucket: Some(Box::new(BucketChange::Create(bucket_owned_by("new")))),
        ..NamespaceChange::default()
    };
    let put = Operation::PutObject {
        version: Arc::new(ObjectVersion::default()),
        keeps_versions: false,
    };
    let key = Key::new("k").unwrap();
    let put = WriteRequest::new(photos.clone(), key, Precondition::None, put);
    for action in [
        Action::Configure(create, None),
        Action::Write(Transaction::single(put)),
    ] {
        executor
            .execute_direct(&Request::new(photos.clone(), action))
            .await
            .unwrap();
    }
    let admission = node.coordinator().admitter.admit(0, None).unwrap();
    let buckets = &executor.settings.buckets;
    let deleted = Arc::new(bucket_owned_by("old"));
    let check = buckets.check_deleted(&photos, deleted, executor.subrequests(&admission));
    Box::pin(check).await.unwrap();
    assert_eq!(node.handles().namespaces.buckets()[0].1.owner, "new");
}

#[tokio::test(start_paused = true)]
async fn interrupted_deletion_is_undone_only_if_an_old_node_stored_an_object() {
    let node = TestCluster::single_node().start_isolated().await;
    let executor = node.executor();
    for change in [BucketChange::Create(bucket_owned_by("old")), BucketChange::Delete] {
        configure(executor, Some("us"), change).await.unwrap();
    }
    let unchecked = &executor.settings.buckets.unchecked;
    for expected_buckets in [0, 1] {
        unchecked
            .lock()
            .insert(photos(), Arc::new(bucket_owned_by("old")));
        tokio::time::sleep(std::time::Duration::from_secs(10)).await;
        assert!(unchecked.lock().is_empty());
        assert_eq!(node.handles().namespaces.buckets().len(), expected_buckets);
        let put = Operation::PutObject {
            version: Arc::new(ObjectVersion::default()),
            keeps_versions: false,
        };
        let put = WriteRequest::new(photos(), Key::new("k").unwrap(), Precondition::None, put);
        let request = Request::new(photos(), Action::Write(Transaction::single(put)));
        executor.execute_direct(&request).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn deletion_during_a_takeover_is_retryable() {
    let node = TestCluster::single_node().start_isolated().await;
    send(&node, "PUT /my.photos", &[], "").await.expect(200);
    let home = StoredSetting::Home(StoredHome {
        home_region: Some(node.handles().identity.region),
        mode: None,
        takeover: Some(StoredTakeover {
            from: "eu".parse().unwrap(),
            needs: None,
        }),
    });
    let writes = vec![setting_record(&photos(), Setting::Home).put(&home)];
    let admission = node.coordinator().admitter.admit(0, None).unwrap();
    store_settings(writes, None, node.executor().subrequests(&admission))
        .await
        .unwrap();
    let deleted = send(&node, "DELETE /my.photos", &[], "").await;
    assert_s3_error(&deleted, 503, "ServiceUnavailable");
}
