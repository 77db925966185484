//! Turns a DNS query into a response, without I/O.

use std::net::{IpAddr, SocketAddr};

use atoll_core::config::{ClusterConfig, S3_LABEL};
use atoll_core::model::security::IpNetwork;
use hickory_server::net::xfer::Protocol;
use hickory_server::proto::op::{
    Edns, Header, HeaderCounts, MessageType, Metadata, OpCode, Query, ResponseCode,
};
use hickory_server::proto::rr::rdata::opt::{EdnsCode, EdnsOption};
use hickory_server::proto::rr::rdata::{CNAME, HINFO, NS, SOA};
use hickory_server::proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_server::proto::serialize::binary::{BinDecodable as _, BinEncodable as _, BinEncoder};
use hickory_server::server::Request;
use hickory_server::zone_handler::MessageResponseBuilder;

use crate::dns_server::DnsError;
use crate::dns_server::router::{DnsClient, DnsRouter};

// The zone is never transferred, so the serial number and the three timers have no effect.
const SOA_SERIAL: u32 = 1;
const SOA_REFRESH_SECONDS: i32 = 7200;
const SOA_RETRY_SECONDS: i32 = 1800;
const SOA_EXPIRE_SECONDS: i32 = 1_209_600;

/// The label under which websites are served, globally and in each region.
const WEBSITE_LABEL: &[u8] = b"web";
/// Largest UDP response that is not fragmented on any IPv6 path.
const UDP_BYTES_MAX: u16 = 1232;
/// Lifetime of records that change only with the configuration.
const STATIC_TTL_SECONDS: u32 = 3600;

/// The records of the delegated zone.
pub(crate) struct Zone {
    pub(super) router: DnsRouter,
    origin: Name,
    soa: Record,
    name_servers: Vec<Record>,
    /// Addresses of the name servers inside the zone.
    glue: Vec<Record>,
    acme_alias: Option<Name>,
}

#[derive(Default)]
struct Lookup {
    code: ResponseCode,
    records: Vec<Record>,
    additionals: Vec<Record>,
    scope_bits: u32,
}

impl From<ResponseCode> for Lookup {
    fn from(code: ResponseCode) -> Self {
        Self {
            code,
            ..Self::default()
        }
    }
}

impl Zone {
    /// Builds the zone, and reads the files that `[dns]` refers to.
    pub(crate) fn load(cluster: &ClusterConfig) -> Result<Self, DnsError> {
        let config = cluster.dns.clone().ok_or(DnsError::NotConfigured)?;
        let absolute = |name: &str| Name::from_ascii(format!("{name}."));
        let origin = absolute(&config.zone)?;
        let mut name_servers = Vec::new();
        let mut glue = Vec::new();
        for server in &config.servers {
            let name = absolute(&server.name)?;
            glue.extend(
                server
                    .addresses
                    .iter()
                    .map(|ip| address_record(&name, STATIC_TTL_SECONDS, *ip)),
            );
            name_servers.push(Record::from_rdata(
                origin.clone(),
                STATIC_TTL_SECONDS,
                RData::NS(NS(name)),
            ));
        }
        let primary = absolute(&config.servers[0].name)?;
        let contact = origin.prepend_label("hostmaster")?;
        let soa = SOA::new(
            primary,
            contact,
            SOA_SERIAL,
            SOA_REFRESH_SECONDS,
            SOA_RETRY_SECONDS,
            SOA_EXPIRE_SECONDS,
            config.ttl_seconds,
        );
        Ok(Self {
            soa: Record::from_rdata(origin.clone(), config.ttl_seconds, RData::SOA(soa)),
            origin,
            name_servers,
            glue,
            acme_alias: config.acme_alias.as_deref().map(absolute).transpose()?,
            router: DnsRouter::new(config, cluster.https.is_some())?,
        })
    }

    /// Returns the encoded response to `message`, or `None` if the message must be ignored.
    pub(super) fn respond(
        &self,
        message: &[u8],
        source: SocketAddr,
        protocol: Protocol,
    ) -> Option<(ResponseCode, Vec<u8>)> {
        let header = Header::from_bytes(message).ok()?;
        // Otherwise, one forged packet could make two servers respond to each other forever.
        if header.metadata.message_type == MessageType::Response {
            return None;
        }
        let mut metadata = Metadata::response_from_request(&header.metadata);
        let request = Request::from_bytes(message.to_vec(), source, protocol);
        let Some(request) = request.ok().filter(has_valid_question) else {
            metadata.response_code = ResponseCode::FormErr;
            let counts = HeaderCounts::default();
            return Some((
                ResponseCode::FormErr,
                Header { metadata, counts }.to_bytes().ok()?,
            ));
        };
        let (lookup, edns) = self.process(&request);
        metadata.response_code = lookup.code;
        metadata.authoritative = matches!(lookup.code, ResponseCode::NoError | ResponseCode::NXDomain);
        let soa = (metadata.authoritative && lookup.records.is_empty()).then_some(&self.soa);
        let mut bytes = Vec::new();
        let mut encoder = BinEncoder::new(&mut bytes);
        if protocol == Protocol::Udp {
            encoder.set_max_size(request.max_payload().min(UDP_BYTES_MAX));
        }
        MessageResponseBuilder::new(&request.queries, edns.as_ref())
            .build(metadata, &lookup.records, None, soa, &lookup.additionals)
            .destructive_emit(&mut encoder)
            .ok()?;
        Some((lookup.code, bytes))
    }

    /// Validates the request, and handles EDNS (RFC 6891) and Client Subnet (RFC 7871).
    fn process(&self, request: &Request) -> (Lookup, Option<Edns>) {
        let option = match request
            .edns
            .as_ref()
            .and_then(|edns| edns.option(EdnsCode::Subnet))
        {
            Some(EdnsOption::Subnet(option)) => Some(*option),
            _ => None,
        };
        let subnet = option.map(|option| IpNetwork {
            address: option.addr(),
            prefix_bits: option.source_prefix().into(),
        });
        let client = DnsClient {
            resolver: request.src().ip().to_canonical(),
            subnet: subnet.filter(|subnet| subnet.prefix_bits > 0),
        };
        let is_subnet_valid = subnet.is_none_or(|subnet| subnet.first_address() == subnet.address);
        let lookup = match request.queries.queries() {
            _ if request.version() != 0 => ResponseCode::BADVERS.into(),
            _ if request.metadata.op_code != OpCode::Query => ResponseCode::NotImp.into(),
            [query] if is_subnet_valid => self.lookup(query.original(), client),
            _ => ResponseCode::FormErr.into(),
        };
        let edns = request.edns.as_ref().map(|requested| {
            let mut edns = Edns::new();
            edns.set_max_payload(UDP_BYTES_MAX)
                .set_dnssec_ok(requested.flags().dnssec_ok);
            if let Some(mut option) = option.filter(|_| is_subnet_valid) {
                option.set_scope_prefix(client.subnet.map_or(0, |_| lookup.scope_bits as u8));
                edns.options_mut().insert(EdnsOption::Subnet(option));
            }
            edns
        });
        (lookup, edns)
    }

    fn lookup(&self, query: &Query, client: DnsClient) -> Lookup {
        let name = &query.name;
        let kind = query.query_type;
        let is_transfer = matches!(kind, RecordType::AXFR | RecordType::IXFR);
        if query.query_class != DNSClass::IN || is_transfer || !self.origin.zone_of(name) {
            return ResponseCode::Refused.into();
        }
        let lowercase = name.to_lowercase();
        let labels: Vec<&[u8]> = lowercase.iter().rev().skip(self.origin.iter().count()).collect();
        let mut regions = self.router.config.regions.iter();
        let region = regions.position(|region| labels.first() == Some(&region.id.as_str().as_bytes()));
        let below = &labels[usize::from(region.is_some())..];
        let glue = self.glue.iter().filter(|record| record.name == *name);
        let is_name_server = glue.clone().next().is_some();
        let is_service = |label: &&[u8]| *label == S3_LABEL.as_bytes() || *label == WEBSITE_LABEL;
        let is_routed = |labels: &[&[u8]]| !is_name_server && labels.first().is_none_or(is_service);
        let record = |data: RData| Record::from_rdata(name.clone(), STATIC_TTL_SECONDS, data);
        let mut lookup = Lookup::default();
        lookup.records = match (kind, below, &self.acme_alias) {
            (_, [parent @ .., b"_acme-challenge"], Some(alias)) if is_routed(parent) => {
                vec![record(RData::CNAME(CNAME(alias.clone())))]
            }
            _ if !is_routed(below) && !is_name_server => return ResponseCode::NXDomain.into(),
            (RecordType::A | RecordType::AAAA, ..) if is_routed(below) => {
                let Some(route) = self.router.route(region, kind == RecordType::A, client) else {
                    return ResponseCode::ServFail.into();
                };
                lookup.scope_bits = route.scope_bits;
                let ttl = self.router.config.ttl_seconds;
                route
                    .addresses
                    .iter()
                    .map(|ip| address_record(name, ttl, *ip))
                    .collect()
            }
            (RecordType::SOA, ..) if labels.is_empty() => vec![self.soa.clone()],
            (RecordType::NS, ..) if labels.is_empty() => {
                lookup.additionals.clone_from(&self.glue);
                self.name_servers.clone()
            }
            // A minimal response is useless for amplification attacks (RFC 8482).
            (RecordType::ANY, ..) => vec![record(RData::HINFO(HINFO::new(
                "RFC8482".to_owned(),
                String::new(),
            )))],
            _ => glue
                .filter(|record| record.record_type() == kind)
                .cloned()
                .collect(),
        };
        lookup
    }
}

/// Returns whether the question section can be copied into the response. A compressed name cannot,
/// because it would point into the header.
fn has_valid_question(request: &Request) -> bool {
    match request.queries.queries() {
        [] => true,
        [query] => query
            .original()
            .to_bytes()
            .is_ok_and(|bytes| bytes == request.queries.as_bytes()),
        _ => false,
    }
}

fn address_record(name: &Name, ttl: u32, ip: IpAddr) -> Record {
    Record::from_rdata(name.clone(), ttl, RData::from(ip))
}
