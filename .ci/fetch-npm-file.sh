#!/bin/sh
# Puts one file of an npm package at FOLDER/package/FILE, unless it is there already.
# Usage: fetch-npm-file.sh FOLDER PACKAGE@VERSION FILE
set -eu
folder=$1 package=$2 file=package/$3

[ ! -e "$folder/$file" ] || exit 0
command -v npm >/dev/null || exit 1
archive=$(npm pack --silent "$package" --pack-destination "$folder")
tar -xzf "$folder/$archive" -C "$folder" "$file"
