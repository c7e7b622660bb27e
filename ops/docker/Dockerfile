# docker build -f ops/docker/Dockerfile -t tombolo .
FROM rust:1.95-bookworm AS build
WORKDIR /src
COPY . .
RUN ops/build && mkdir /data

FROM scratch
COPY --from=build /src/target/static/tombolo /tombolo
# A volume that is mounted here gets this owner.
COPY --from=build --chown=7381:7381 /data /data
USER 7381:7381
EXPOSE 7379 7380 7381
ENTRYPOINT ["/tombolo"]
CMD ["serve"]
