# An application's image with conclavectl added. Python stands in for your program.
ARG CONCLAVE_IMAGE=conclave
FROM ${CONCLAVE_IMAGE} AS tools

FROM python:3.13-slim
COPY --from=tools /usr/bin/conclavectl /usr/local/bin/
WORKDIR /srv
USER 65532:65532
