# The wheels, and the files of a release.

.PHONY: wheel release

PACKAGES := proto raftd proxyd clientctl bench

# Compiling takes minutes, so the wheels are rebuilt only if something has changed.
wheel: dist/.ready
	@ls dist/*.whl
BUILD = deploy/install.sh --build dist --python $(BIN)/python
dist/.ready: $(READY) setup.py $(wildcard deploy/requirements*.txt) $(shell find $(PACKAGES) -name '*.py')
	@rm -rf dist
	@$(BUILD)
	@$(BUILD) --compiled || echo 'make wheel: the wheel is not compiled' >&2
	@touch $@

# Builds the last commit, so that no ignored file gets into the release, with that commit's time on all files.
release:
	@git ls-files --error-unmatch Makefile >/dev/null 2>&1 || \
	  { echo 'make release: this is no git checkout; run deploy/make-release.sh build/release' >&2; exit 1; }
	@test -z "$$(git status --porcelain)" || \
	  { echo 'make release: the checkout has changes; commit them, or run git stash --include-untracked' >&2; exit 1; }
	@set -e; tree=$$(mktemp -d); trap 'rm -rf "$$tree"' EXIT; \
	git archive HEAD | tar --extract --directory "$$tree"; \
	rm -rf build/release; \
	SOURCE_DATE_EPOCH=$$(git log -1 --format=%ct) "$$tree/deploy/make-release.sh" build/release
	@cat build/release/SHA256SUMS
