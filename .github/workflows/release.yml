# Builds and publishes everything that users install, when a version is tagged.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
env:
  RUSTUP_TOOLCHAIN: "1.100"
jobs:
  build:
    strategy:
      matrix:
        include:
          - {runner: ubuntu-24.04, architecture: amd64}
          - {runner: ubuntu-24.04-arm, architecture: arm64}
    runs-on: ${{ matrix.runner }}
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v7
      - name: The tag is the version of the program and of the chart
        run: |
          grep -qx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -qx "version: ${GITHUB_REF_NAME#v}" ops/helm/tombolo/Chart.yaml
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: ops/build
      - run: ops/debian/build target/static/tombolo
      - name: The program under the name of its architecture
        run: cp target/static/tombolo "target/debian/tombolo-linux-${{ matrix.architecture }}"
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.architecture }}
          path: |
            target/debian/*.deb
            target/debian/tombolo-linux-*
          if-no-files-found: error
      - uses: docker/login-action@v3
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - name: The image of this architecture, with the same program
        run: |
          docker buildx build --file ops/docker/Dockerfile --build-context program=target/static \
            --tag "ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}-${{ matrix.architecture }}" \
            --push .

  publish:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v7
      - uses: actions/download-artifact@v8
        with:
          path: files
          merge-multiple: true
      - uses: docker/login-action@v3
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - uses: azure/setup-helm@v4
      - name: One image for both architectures, and the chart and the manifest that name it
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}
          version=${GITHUB_REF_NAME#v}
          docker buildx imagetools create --tag "$image:$version" "$image:$version"-{amd64,arm64}
          sed -i "s|^  repository: .*|  repository: $image|" ops/helm/tombolo/values.yaml
          helm package ops/helm/tombolo --destination files
          ops/kubernetes/render > files/tombolo.yaml
      - run: cd files && sha256sum -- * > SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --generate-notes files/*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
