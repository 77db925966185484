//! Clients for the protocols of sinks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use async_nats::jetstream::context::PublishErrorKind;
use async_nats::{ConnectOptions, jetstream};
use atoll_core::config::{SaslMechanism, SinkConfig, SinkProtocol};
use atoll_core::model::ids::RegionId;
use atoll_net::https::{ClientTls, HttpClient, http_client};
use atoll_runtime::env::error_chain;
use data_encoding::BASE64;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Full, Limited};
use ring::hmac;
use rskafka::client::error::{Error as KafkaError, ProtocolError};
use rskafka::client::partition::{Compression, PartitionClient, UnknownTopicHandling};
use rskafka::client::{ClientBuilder, Credentials, SaslConfig};
use tokio::time::timeout;
use url::Url;

use crate::cdc::sink::destination::{SendError, SinkConnection, SinkConnector, check_webhook_status};
use crate::cdc::sink::message::SinkMessage;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a webhook response that is read in order to reuse the connection.
const RESPONSE_BYTES_MAX: usize = 64 * 1024;
/// Time for which the body of a webhook response is read.
const RESPONSE_BODY_TIMEOUT: Duration = Duration::from_secs(1);
/// Limits the Kafka client's retries, because the pipeline also retries.
const KAFKA_RETRY_TIME: Duration = Duration::from_millis(300);
/// Port of a Kafka URL that has none.
const KAFKA_PORT: u16 = 9092;
/// Port of a NATS URL that has none.
const NATS_PORT: u16 = 4222;
/// JetStream's error code for a message that exceeds the stream's size limit.
const NATS_MESSAGE_TOO_LARGE: &str = "10054";

enum Client {
    Webhook(Box<Webhook>),
    Nats {
        context: Box<jetstream::Context>,
        subject: String,
    },
    /// One client for each partition of the topic.
    Kafka(Vec<PartitionClient>),
}

/// Connects to webhooks, NATS servers and Kafka brokers over the network.
pub struct NetworkSinks;

impl SinkConnector for NetworkSinks {
    fn connect<'a>(
        &'a self,
        config: &'a SinkConfig,
        region: RegionId,
    ) -> BoxFuture<'a, Result<Box<dyn SinkConnection>, SendError>> {
        Box::pin(async move {
            let endpoint = Endpoint {
                config: config.clone(),
                region,
            };
            let client = Box::pin(endpoint.connect()).await?;
            let connection: Box<dyn SinkConnection> = Box::new(Connection { endpoint, client });
            Ok(connection)
        })
    }
}

struct Connection {
    endpoint: Endpoint,
    client: Client,
}

impl SinkConnection for Connection {
    fn send<'a>(&'a self, message: &'a SinkMessage) -> BoxFuture<'a, Result<(), SendError>> {
        match &self.client {
            Client::Webhook(webhook) => Box::pin(webhook.post(message)),
            Client::Nats { context, subject } => Box::pin(self.endpoint.publish(context, subject, message)),
            Client::Kafka(partitions) => Box::pin(self.endpoint.produce(partitions, message)),
        }
    }
}

/// The settings with which one region delivers to a sink.
struct Endpoint {
    config: SinkConfig,
    region: RegionId,
}

impl Endpoint {
    async fn connect(&self) -> Result<Client, SendError> {
        let config = &self.config;
        let url = self.config.url(self.region)?;
        let host = url.host_str().unwrap_or_default();
        let is_encrypted = url.scheme() == "https" || url.scheme().ends_with("+tls");
        let tls = is_encrypted
            .then(|| ClientTls::new(host.trim_matches(['[', ']']), config.ca_file.as_deref()))
            .transpose()?;
        let mut secret = None;
        if let Some(path) = &config.secret_file {
            let unreadable =
                |error| SendError::unavailable(format!("cannot read {}: {error}", path.display()));
            secret = Some(
                tokio::fs::read_to_string(path)
                    .await
                    .map_err(unreadable)?
                    .trim()
                    .to_owned(),
            );
        }
        let servers = |port| {
            [
                &[format!("{host}:{}", url.port().unwrap_or(port))],
                &config.servers[..],
            ]
            .concat()
        };
        let topic = url.path().trim_start_matches('/').to_owned();
        Ok(match config.protocol {
            SinkProtocol::Nats => {
                let context = Box::new(self.connect_nats(servers(NATS_PORT), tls, secret).await?);
                Client::Nats {
                    context,
                    subject: topic,
                }
            }
            SinkProtocol::Kafka => Client::Kafka(
                self.connect_kafka(servers(KAFKA_PORT), &topic, tls, secret)
                    .await?,
            ),
            SinkProtocol::Webhook => Client::Webhook(Box::new(Webhook {
                keys: secret
                    .unwrap_or_default()
                    .lines()
                    .map(signing_key)
                    .collect::<Result<_, _>>()?,
                client: http_client(tls, CONNECT_TIMEOUT),
                region: self.region,
                url,
            })),
        })
    }

    async fn connect_nats(
        &self,
        servers: Vec<String>,
        tls: Option<ClientTls>,
        secret: Option<String>,
    ) -> Result<jetstream::Context, SendError> {
        let mut options = match (self.config.username.clone(), secret) {
            (Some(user), password) => {
                ConnectOptions::with_user_and_password(user, password.unwrap_or_default())
            }
            (None, Some(token)) => ConnectOptions::with_token(token),
            (None, None) => ConnectOptions::new(),
        };
        if let Some(tls) = tls {
            options = options
                .require_tls(true)
                .tls_client_config(Arc::unwrap_or_clone(tls.into_config()));
        }
        // A client that is replaced must not keep reconnecting, or send its buffered messages late.
        Ok(jetstream::new(
            options.name("atoll").max_reconnects(1).connect(servers).await?,
        ))
    }

    async fn publish(
        &self,
        context: &jetstream::Context,
        subject: &str,
        message: &SinkMessage,
    ) -> Result<(), SendError> {
        let mut headers = async_nats::HeaderMap::new();
        // JetStream discards messages with the same ID, even if they have different subjects.
        headers.insert(
            "Nats-Msg-Id",
            format!("{}:{}:{}", self.config.name, self.region, message.id),
        );
        headers.insert("Atoll-Event-Id", message.id.as_str());
        headers.insert("Atoll-Region", self.region.as_str());
        let publishing = async {
            context
                .publish_with_headers(subject.to_owned(), headers, message.body.clone())
                .await?
                .await
        };
        publishing.await.map(drop).map_err(|error| {
            let is_too_large = error.kind() == PublishErrorKind::MaxPayloadExceeded
                || error_chain(&error).contains(NATS_MESSAGE_TOO_LARGE);
            SendError::rejected_if(is_too_large, error)
        })
    }

    async fn connect_kafka(
        &self,
        brokers: Vec<String>,
        topic: &str,
        tls: Option<ClientTls>,
        secret: Option<String>,
    ) -> Result<Vec<PartitionClient>, SendError> {
        let backoff = rskafka::BackoffConfig {
            deadline: Some(KAFKA_RETRY_TIME),
            ..Default::default()
        };
        let mut builder = ClientBuilder::new(brokers)
            .client_id("atoll")
            .backoff_config(backoff);
        if let Some(tls) = tls {
            builder = builder.tls_config(tls.into_config());
        }
        if let Some(user) = self.config.username.clone() {
            let credentials = Credentials::new(user, secret.unwrap_or_default());
            builder = builder.sasl_config(match self.config.sasl_mechanism {
                SaslMechanism::Plain => SaslConfig::Plain(credentials),
                SaslMechanism::ScramSha256 => SaslConfig::ScramSha256(credentials),
                SaslMechanism::ScramSha512 => SaslConfig::ScramSha512(credentials),
            });
        }
        let client = builder.build().await?;
        let found = client
            .list_topics()
            .await?
            .into_iter()
            .find(|found| found.name == topic && !found.partitions.is_empty())
            .ok_or_else(|| {
                SendError::unavailable(format!("the Kafka topic {topic:?} does not exist: create it"))
            })?;
        let connecting = found
            .partitions
            .into_iter()
            .map(|partition| client.partition_client(topic, partition, UnknownTopicHandling::Error));
        Ok(futures_util::future::try_join_all(connecting).await?)
    }

    async fn produce(&self, partitions: &[PartitionClient], message: &SinkMessage) -> Result<(), SendError> {
        let key = message.key().into_bytes();
        // The default partitioner of librdkafka.
        let hash = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32IsoHdlc, &key) as usize;
        let record = rskafka::record::Record {
            key: Some(key),
            value: Some(message.body.to_vec()),
            headers: BTreeMap::from([
                ("atoll-event-id".to_owned(), message.id.clone().into()),
                ("atoll-region".to_owned(), self.region.as_str().into()),
            ]),
            timestamp: SystemTime::now().into(),
        };
        let produced = partitions[hash % partitions.len()]
            .produce(vec![record], Compression::NoCompression)
            .await;
        produced.map(drop).map_err(|error| {
            use ProtocolError::{InvalidRecord, MessageTooLarge, RecordListTooLarge};
            let is_rejected = matches!(
                error,
                KafkaError::ServerError {
                    protocol_error: InvalidRecord | MessageTooLarge | RecordListTooLarge,
                    ..
                }
            );
            SendError::rejected_if(is_rejected, error)
        })
    }
}

/// An HTTP endpoint that follows the Standard Webhooks specification.
struct Webhook {
    client: HttpClient,
    url: Url,
    region: RegionId,
    /// Each request is signed with every key, which allows a rotation.
    keys: Vec<hmac::Key>,
}

fn signing_key(secret: &str) -> Result<hmac::Key, SendError> {
    let bytes = BASE64
        .decode(secret.trim().trim_start_matches("whsec_").as_bytes())
        .map_err(|_| {
            SendError::unavailable(
                "the secret_file of a webhook must contain `whsec_` followed by Base64".to_owned(),
            )
        })?;
    Ok(hmac::Key::new(hmac::HMAC_SHA256, &bytes))
}

impl Webhook {
    async fn post(&self, SinkMessage { id, body, .. }: &SinkMessage) -> Result<(), SendError> {
        let timestamp = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
        let mut request = hyper::Request::post(self.url.as_str())
            .header("content-type", "application/json")
            .header("user-agent", concat!("atoll/", env!("CARGO_PKG_VERSION")))
            .header("atoll-region", self.region.as_str())
            .header("webhook-id", id)
            .header("webhook-timestamp", timestamp);
        if !self.keys.is_empty() {
            let signed = [format!("{id}.{timestamp}.").as_bytes(), body].concat();
            let signatures = self
                .keys
                .iter()
                .map(|key| format!("v1,{}", BASE64.encode(hmac::sign(key, &signed).as_ref())));
            request = request.header("webhook-signature", signatures.collect::<Vec<_>>().join(" "));
        }
        let response = self
            .client
            .request(request.body(Full::new(body.clone()))?)
            .await?;
        let status = response.status();
        let _ = timeout(
            RESPONSE_BODY_TIMEOUT,
            Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect(),
        )
        .await;
        check_webhook_status(status)
    }
}
