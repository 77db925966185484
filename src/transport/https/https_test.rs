//! Tests for the TLS layer beneath HTTPS: data transfer and certificate errors.

use std::mem::MaybeUninit;
use std::path::Path;
use std::pin::Pin;
use std::time::Duration;

use tokio::io::{AsyncRead as _, AsyncReadExt as _, AsyncWriteExt as _, ReadBuf};
use tokio::net::{TcpListener, TcpStream};

use super::test_certificate::TestCertificate;
use super::{ClientTls, ConnectError, HttpStream, TrustError};

/// Accepts one TLS connection on `listener`.
async fn accept(listener: &TcpListener, test: &TestCertificate) -> std::io::Result<HttpStream> {
    let (stream, _) = listener.accept().await?;
    HttpStream::accept(stream, test.served().server_config()).await
}

/// Connects to a server that presents the test certificate. Returns the client and server streams.
async fn connect(test: &TestCertificate, tls: ClientTls) -> Result<(HttpStream, HttpStream), ConnectError> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (client, server) = tokio::join!(tls.connect(stream), accept(&listener, test));
    Ok((client?, server.unwrap()))
}

#[tokio::test]
async fn what_both_sides_send_at_once_arrives_and_so_does_the_end() {
    let test = TestCertificate::new();
    let (client, server) = connect(&test, test.trusted()).await.unwrap();
    // Larger than all socket and TLS buffers combined.
    let sent: Vec<u8> = (0..32_000_000_u32)
        .map(|number| number.to_le_bytes()[1])
        .collect();
    let exchange = async |stream: HttpStream| {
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
async fn reading_touches_no_more_of_a_buffer_than_has_come() {
    let test = TestCertificate::new();
    let (mut client, mut server) = connect(&test, test.trusted()).await.unwrap();
    server.write_all(b"some bytes").await.unwrap();
    let mut room = [MaybeUninit::uninit(); 1024];
    let mut buffer = ReadBuf::uninit(&mut room);
    let reading = std::future::poll_fn(|context| Pin::new(&mut client).poll_read(context, &mut buffer));
    reading.await.unwrap();
    assert_eq!(buffer.filled(), b"some bytes");
    assert_eq!(buffer.initialized(), b"some bytes");
}

#[tokio::test]
async fn a_connection_that_is_cut_is_no_end() {
    let test = TestCertificate::new();
    let (mut client, mut server) = connect(&test, test.trusted()).await.unwrap();
    server.write_all(b"half").await.unwrap();
    drop(server);
    let mut received = Vec::new();
    let ended = client.read_to_end(&mut received).await;
    assert_eq!(ended.unwrap_err().kind(), std::io::ErrorKind::UnexpectedEof);
    assert_eq!(received, b"half");
}

#[tokio::test]
async fn who_is_not_trusted_is_told_so() {
    let (test, other) = (TestCertificate::new(), TestCertificate::new());
    let connect = async |tls| {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (client, server) = tokio::join!(ClientTls::connect(tls, stream), accept(&listener, &test));
        assert!(server.is_err());
        client.unwrap_err()
    };
    let error = connect(other.trusted()).await;
    assert!(matches!(error, ConnectError::UnknownAuthority), "{error}");
    let authority = test.folder.authority_certificate();
    let error = connect(ClientTls::new("localhost", Some(&authority)).unwrap()).await;
    assert!(error.to_string().contains("localhost"), "{error}");

    let (certificate, key) = test.folder.https();
    std::fs::copy(&authority, certificate).unwrap();
    std::fs::copy(test.folder.authority_key(), &key).unwrap();
    let error = connect(test.trusted()).await;
    assert!(matches!(error, ConnectError::Authority), "{error}");

    let missing = ClientTls::new("a", Some(Path::new("/none.pem"))).unwrap_err();
    assert!(matches!(missing, TrustError::Read { .. }), "{missing}");
    let empty = ClientTls::new("a", Some(&key)).unwrap_err();
    assert!(matches!(empty, TrustError::Empty { .. }), "{empty}");
}

#[tokio::test]
async fn a_server_without_tls_is_recognised() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut plain = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (stream, _) = listener.accept().await.unwrap();
    plain
        .write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        .await
        .unwrap();
    let connecting = TestCertificate::new().trusted().connect(stream);
    let error = tokio::time::timeout(Duration::from_secs(60), connecting).await;
    let error = error.unwrap().unwrap_err();
    assert!(error.to_string().contains("http://"), "{error}");
}
