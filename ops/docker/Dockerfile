# docker build -f ops/docker/Dockerfile -t tombolo .
# With `--build-context program=target/static`, it takes the program that ops/build has made.
FROM docker.io/library/rust:1.100-bookworm AS build
WORKDIR /src
COPY . .
RUN ops/build

FROM scratch AS program
COPY --from=build /src/target/static/ /

FROM scratch
COPY --from=program /tombolo /tombolo
# A named volume that is mounted here gets this owner.
COPY --from=program --chown=7381:7381 /data /data
USER 7381:7381
WORKDIR /data
# Published ports do not reach the loopback interface. With these addresses, the node starts only
# if it has a password: docker run -e TOMBOLO_PASSWORD=…
ENV TOMBOLO_RESP=0.0.0.0:7379 TOMBOLO_HTTP=0.0.0.0:7380 TOMBOLO_DATA_DIR=/data
VOLUME /data
EXPOSE 7379 7380 7381
ENTRYPOINT ["/tombolo"]
CMD ["serve"]
