# shellcheck shell=bash
# Installs Helm and the Python packages that `run` and `check` need, and puts them on the PATH. HELM_VERSION selects
# another version of Helm from conda-forge, and the array `packages` names further Python packages.
here=$(dirname "$(realpath "$0")")
tools=$(realpath -m "$here/../../target/helm-check")
helm_prefix=$tools/helm-${HELM_VERSION:=4.2}

[ -d "$tools/python" ] || python3 -m venv "$tools/python"
"$tools/python/bin/pip" install -q --disable-pip-version-check --no-compile -c "$here/../interop/python/requirements.txt" \
  confluent-kafka PyYAML "${packages[@]}"
[ -x "$helm_prefix/bin/helm" ] || micromamba create -q -y -p "$helm_prefix" -c conda-forge "kubernetes-helm=$HELM_VERSION"

# Helm only lints and renders, and must not find the developer's cluster.
export PATH=$tools/python/bin:$helm_prefix/bin:$PATH KUBECONFIG=/dev/null
