FROM rust:1.100.1-bookworm AS build
WORKDIR /src
COPY . .
ARG KUBE_VIP_COMMIT
RUN cargo xtask build --release

FROM scratch
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /src/target/release/kube-vip /kube-vip
ENV PATH=/
ENTRYPOINT ["/kube-vip"]
