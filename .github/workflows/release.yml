# For a tag such as v0.1.0: a draft of the release with the packages and the chart. If the variable IMAGES names a place
# for container images, for example HOST/ORGANIZATION/pgherd, they are pushed there with the secrets IMAGES_USER and
# IMAGES_PASSWORD. The book is published with GitHub Pages, whose environment must allow these tags.
name: Release

on:
  push:
    tags: ['v*']

permissions:
  contents: read

jobs:
  packages:
    strategy:
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    container: debian:12
    steps:
      - run: apt-get update -qq && apt-get install -y -qq --no-install-recommends ca-certificates git make
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$PWD"
      - name: The tag is the version of the package
        run: grep -qx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: make package GLIBC=2.31
      - run: mv target/package/SHA256SUMS "target/package/SHA256SUMS-${{ matrix.architecture }}"
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.architecture }}
          path: target/package/*
          if-no-files-found: error

  images:
    if: vars.IMAGES != ''
    needs: packages
    strategy:
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    env:
      IMAGE: ${{ vars.IMAGES }}:${{ github.ref_name }}-${{ matrix.architecture }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: packages-${{ matrix.architecture }}
          path: packages
      - run: mkdir programs && tar --extract --file packages/pgherd-*.tar.xz --directory programs --strip-components 1
      - run: make image PROGRAMS="$PWD/programs/bin"
      - name: Push the image
        env:
          USER_NAME: ${{ secrets.IMAGES_USER }}
          PASSWORD: ${{ secrets.IMAGES_PASSWORD }}
        run: |
          docker login --username "$USER_NAME" --password-stdin "${IMAGE%%/*}" <<<"$PASSWORD"
          docker push "$IMAGE"

  image-index:
    needs: images
    runs-on: ubuntu-24.04
    env:
      IMAGE: ${{ vars.IMAGES }}:${{ github.ref_name }}
      USER_NAME: ${{ secrets.IMAGES_USER }}
      PASSWORD: ${{ secrets.IMAGES_PASSWORD }}
    steps:
      - run: docker login --username "$USER_NAME" --password-stdin "${IMAGE%%/*}" <<<"$PASSWORD"
      - run: docker buildx imagetools create --tag "$IMAGE" "$IMAGE-amd64" "$IMAGE-arm64"

  book:
    needs: packages
    runs-on: ubuntu-24.04
    permissions:
      id-token: write
      pages: write
    environment:
      name: github-pages
      url: ${{ steps.publish.outputs.page_url }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: packages-amd64
          path: packages
      - run: tar --extract --file packages/pgherd-*.tar.xz --strip-components 1
      - uses: actions/upload-pages-artifact@v3
        with:
          path: book
      - id: publish
        uses: actions/deploy-pages@v4

  draft:
    needs: packages
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          path: packages
          merge-multiple: true
      - run: helm package deploy/kubernetes/chart --destination packages
      - name: One file with all checksums
        run: |
          cd packages
          sha256sum -- *.tgz | cat SHA256SUMS-* - >SHA256SUMS
          rm SHA256SUMS-*
          sha256sum --check SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "$GITHUB_REF_NAME" packages/*
        env:
          GH_TOKEN: ${{ github.token }}
