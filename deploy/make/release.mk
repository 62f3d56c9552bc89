# The files of a release.

.PHONY: release

# Builds the last commit, so that no ignored file gets into the release, with that commit's time on all files.
release:
	@git ls-files --error-unmatch Makefile >/dev/null 2>&1 || \
	  { echo 'make release: this is not a git checkout; run deploy/make-release.sh build/release' >&2; exit 1; }
	@test -z "$$(git status --porcelain)" || \
	  { echo 'make release: the checkout has changes; commit them, or run git stash --include-untracked' >&2; exit 1; }
	@set -e; tree=$$(mktemp -d); trap 'rm -rf "$$tree"' EXIT; \
	git archive HEAD | tar --extract --directory "$$tree"; \
	rm -rf build/release; \
	SOURCE_DATE_EPOCH=$$(git log -1 --format=%ct) "$$tree/deploy/make-release.sh" build/release
	@cat build/release/SHA256SUMS
