//! Tests for the TLS layer beneath HTTPS: data transfer and certificate errors.

use std::error::Error as _;
use std::mem::MaybeUninit;
use std::path::Path;
use std::pin::Pin;
use std::time::Duration;

use hyper_util::client::legacy::Error;
use tokio::io::{AsyncRead as _, AsyncReadExt as _, AsyncWriteExt as _, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::test_certificate::TestCertificate;
use super::{ClientTls, ConnectError, HttpClient, TrustError, http_client};

type TlsStream = tokio_rustls::TlsStream<TcpStream>;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Accepts one TLS connection on `listener`.
async fn accept(listener: &TcpListener, test: &TestCertificate) -> std::io::Result<TlsStream> {
    let (stream, _) = listener.accept().await?;
    let acceptor = TlsAcceptor::from(test.server_certificate().server_config());
    Ok(acceptor.accept(stream).await?.into())
}

/// Connects to a server that presents the test certificate. Returns the client and server streams.
async fn connect(test: &TestCertificate) -> (TlsStream, TlsStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (client, server) = tokio::join!(test.connect(stream), accept(&listener, test));
    (client.unwrap().into(), server.unwrap())
}

/// Sends an HTTPS request that must fail, and returns its error.
async fn request_error(listener: &TcpListener, tls: ClientTls, timeout: Duration) -> Error {
    let client: HttpClient = http_client(Some(tls), timeout);
    let url = format!("https://{}", listener.local_addr().unwrap());
    client.get(url.parse().unwrap()).await.unwrap_err()
}

fn cause(error: &Error) -> &ConnectError {
    error.source().unwrap().downcast_ref().unwrap()
}

#[tokio::test]
async fn full_duplex_transfer_ends_with_clean_eof() {
    let test = TestCertificate::new();
    let (client, server) = connect(&test).await;
    // Larger than all socket and TLS buffers combined.
    let sent: Vec<u8> = (0..32_000_000_u32)
        .map(|number| number.to_le_bytes()[1])
        .collect();
    let exchange = async |stream: TlsStream| {
        let (mut read, mut write) = tokio::io::split(stream);
        let mut received = vec![0; sent.len()];
        let send = async {
            write.write_all(&sent).await.unwrap();
            write.flush().await.unwrap();
        };
        let ((), read_bytes) = tokio::join!(send, read.read_exact(&mut received));
        read_bytes.unwrap();
        assert!(received == sent);
        read.unsplit(write)
    };
    let (mut client, mut server) = tokio::join!(exchange(client), exchange(server));
    server.shutdown().await.unwrap();
    assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
}

#[tokio::test]
async fn read_initializes_only_received_bytes() {
    let test = TestCertificate::new();
    let (mut client, mut server) = connect(&test).await;
    server.write_all(b"some bytes").await.unwrap();
    let mut storage = [MaybeUninit::uninit(); 1024];
    let mut buffer = ReadBuf::uninit(&mut storage);
    let reading = std::future::poll_fn(|context| Pin::new(&mut client).poll_read(context, &mut buffer));
    reading.await.unwrap();
    assert_eq!(buffer.filled(), b"some bytes");
    assert_eq!(buffer.initialized(), b"some bytes");
}

#[tokio::test]
async fn dropped_connection_is_unexpected_eof() {
    let test = TestCertificate::new();
    let (mut client, mut server) = connect(&test).await;
    server.write_all(b"half").await.unwrap();
    drop(server);
    let mut received = Vec::new();
    let result = client.read_to_end(&mut received).await;
    assert_eq!(result.unwrap_err().kind(), std::io::ErrorKind::UnexpectedEof);
    assert_eq!(received, b"half");
}

#[tokio::test]
async fn trust_failures_return_specific_errors() {
    let test = TestCertificate::new();
    let other = TestCertificate::new();
    let connect = async |tls| {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (error, server) = tokio::join!(request_error(&listener, tls, TIMEOUT), accept(&listener, &test));
        assert!(server.is_err());
        error
    };
    let error = connect(other.client_tls()).await;
    assert!(matches!(cause(&error), ConnectError::UnknownCa), "{error:?}");
    let ca = test.dir.ca_certificate();
    let error = connect(ClientTls::new("localhost", Some(&ca)).unwrap()).await;
    assert!(cause(&error).to_string().contains("localhost"), "{error:?}");

    let (certificate, key) = test.dir.https();
    std::fs::copy(&ca, certificate).unwrap();
    std::fs::copy(test.dir.ca_key(), &key).unwrap();
    let error = connect(test.client_tls()).await;
    assert!(matches!(cause(&error), ConnectError::CaUsedAsLeaf), "{error:?}");

    let missing = ClientTls::new("a", Some(Path::new("/none.pem"))).unwrap_err();
    assert!(matches!(missing, TrustError::Read { .. }), "{missing}");
    let empty = ClientTls::new("a", Some(&key)).unwrap_err();
    assert!(matches!(empty, TrustError::Empty { .. }), "{empty}");
}

#[tokio::test]
async fn plaintext_server_is_detected() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let respond = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream
            .write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            .await
            .unwrap();
        stream
    };
    let tls = TestCertificate::new().client_tls();
    let (error, _stream) = tokio::join!(request_error(&listener, tls, TIMEOUT), respond);
    assert!(cause(&error).to_string().contains("http://"), "{error:?}");
}

#[tokio::test]
async fn connect_timeout_includes_handshake() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let tls = TestCertificate::new().client_tls();
    let error = request_error(&listener, tls, Duration::from_millis(50)).await;
    assert!(matches!(cause(&error), ConnectError::TimedOut(_)), "{error:?}");
}
