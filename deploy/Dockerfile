# The image of Atoll for people with a registry:
#   docker build -f deploy/Dockerfile --build-arg REVISION=$(git rev-parse HEAD) -t atoll:local .
# Where none can be reached, scripts/image makes an equal one from the locally compiled program
# (docs/decisions/0019-images-without-a-registry.md). RocksDB is compiled here, and Atoll twice: some 35 minutes on two cores.

FROM rust:1.95-bookworm AS builder
RUN apt-get update \
    && apt-get install -y --no-install-recommends clang libclang-dev \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
# Where one of these two fails the image has the program without what it gains: it works, and needs more processor time.
RUN scripts/pgo /linked \
    || { cargo rustc --locked --release --bin atoll -- -C link-arg=-Wl,--emit-relocs && cp target/release/atoll /linked; }
RUN scripts/bolt /linked /atoll || strip --strip-all -o /atoll /linked
RUN mkdir /data

# Holds glibc, libgcc and libstdc++, which the program loads, and nothing that could be run but it.
FROM gcr.io/distroless/cc-debian12
COPY --from=builder /atoll /usr/bin/atoll
# Fixed and the same as in scripts/image, since volumes keep it.
COPY --from=builder --chown=10001:10001 /data /var/lib/atoll
ENV ATOLL_ENDPOINT=http://127.0.0.1:8101 PATH=/usr/bin
EXPOSE 8101/tcp 9101/tcp 7101/udp
ARG REVISION=unknown
LABEL org.opencontainers.image.title=atoll org.opencontainers.image.revision=$REVISION org.opencontainers.image.licenses=Apache-2.0
USER 10001:10001
WORKDIR /
ENTRYPOINT ["/usr/bin/atoll"]
CMD ["--help"]
