#!/usr/bin/env bash
# Installs the software that `release.sh software` uploaded on all instances of a stack, then updates their settings and
# restarts one service after another, so that no request is lost.
# Run it on your own machine, with the AWS CLI and credentials. If it fails, run it again.
#
#   upgrade.sh STACK
set -Eeuo pipefail
readonly stack=${1:?name the stack}
readonly patience_s=1800
export AWS_PAGER= # or a terminal shows each answer in a pager, which may wait for a key

fail() {
    echo "upgrade.sh: $1" >&2
    exit 1
}

of_stack() { aws cloudformation describe-stacks --stack-name "$stack" --query "Stacks[0].$1" --output text; }

# Runs the shell commands $2 as root on instance $1 through AWS Systems Manager, and fails if they fail. They must not contain
# double quotes.
on() {
    local command status='' deadline=$((SECONDS + patience_s))
    command=$(aws ssm send-command --instance-ids "$1" --document-name AWS-RunShellScript \
        --parameters "{\"commands\": [\"set -eu; $2\"]}" --query Command.CommandId --output text)
    until [[ $status == @(Success|Cancelled|TimedOut|Failed) ]]; do
        ((SECONDS < deadline)) || fail "no result within $patience_s s on $1: $2"
        sleep 1
        # The invocation does not exist until some time after send-command.
        status=$(answer "$1" "$command" Status 2>&1) || [[ $status == *InvocationDoesNotExist* ]] ||
            fail "cannot get the result from $1: ${status//$'\n'/ }"
    done
    answer "$1" "$command" StandardOutputContent
    [[ $status == Success ]] || {
        answer "$1" "$command" StandardErrorContent >&2
        fail "$status on $1: $2"
    }
}

answer() {
    aws ssm get-command-invocation --instance-id "$1" --command-id "$2" --query "$3" --output text
}

bucket=$(of_stack "Parameters[?ParameterKey=='Bucket'].ParameterValue")
region=$(of_stack StackId | cut -d: -f4)
declare -A instances=()
while read -r name type instance; do
    # Stacks of an earlier template have plain instances.
    if [[ $type == *AutoScalingGroup ]]; then
        instance=$(aws autoscaling describe-auto-scaling-groups --output text --query \
            "AutoScalingGroups[?AutoScalingGroupName=='$instance'].Instances[] | [?LifecycleState=='InService'].InstanceId")
        [[ $instance ]] || fail "$name has no instance in service; wait for it, then run this again"
    fi
    instances[$name]=$instance
done < <(aws cloudformation describe-stack-resources --stack-name "$stack" --output text \
    --query "StackResources[?ResourceType=='AWS::EC2::Instance' || ResourceType=='AWS::AutoScaling::AutoScalingGroup']\
.[LogicalResourceId,ResourceType,PhysicalResourceId]")

for name in "${!instances[@]}"; do
    echo "upgrade.sh: installing on $name; its services keep running"
    on "${instances[$name]}" "export AWS_DEFAULT_REGION=$region; cd /opt/raftd-release; rm -rf raftd-*.whl wheels; \
export AWS_METADATA_SERVICE_TIMEOUT=60 AWS_METADATA_SERVICE_NUM_ATTEMPTS=5; \
aws s3 cp --only-show-errors s3://$bucket/raftd/release.tar.gz /root/release.tar.gz; \
tar -xzf /root/release.tar.gz; deploy/ec2/install-release.sh"
done
# Runs on a proxy instance, which the security groups let connect to all nodes. It uses the proxy's own certificate, because
# the stack does not renew an operator's certificate that the servers share.
readonly caught_up="/opt/raftd/venv/bin/clientctl --config-file /etc/raftd/clientctl.toml \
--cert /etc/raftd/tls/client.crt --key /etc/raftd/tls/client.key --timeout 5m endpoint caught-up --cluster"
readonly upgrade="AWS_DEFAULT_REGION=$region /opt/raftd/venv/bin/python -I -m clientctl.tools.machines.ec2 upgrade"
# The leader goes last, as with `clientctl deliver`.
order=()
for name in Node1 Node2 Node3; do
    status=$(on "${instances[$name]}" "systemctl show --value --property=StatusText 'raftd@*'")
    if [[ $status == leader* ]]; then order+=("$name"); else order=("$name" ${order[@]+"${order[@]}"}); fi
done
for name in "${order[@]}"; do
    on "${instances[Proxy1]}" "$caught_up"
    echo "upgrade.sh: upgrading $name"
    on "${instances[$name]}" "$upgrade"
done
on "${instances[Proxy1]}" "$caught_up"
for name in Proxy1 Proxy2 Client; do
    [[ ! ${instances[$name]:-} ]] || on "${instances[$name]}" "$upgrade"
done
echo "upgrade.sh: $stack is upgraded"
