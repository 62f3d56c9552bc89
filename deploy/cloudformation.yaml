AWSTemplateFormatVersion: "2010-09-09"
Description: >-
  raftd on five instances in three zones: three data nodes, a proxy (nginx in front of two proxyd) and a client.
  docs/guides/ec2.md is the runbook.

# This template keeps four rules:
# - Nothing is reachable from outside the VPC. Operators log in through Session Manager; data is reached from the client
#   instance.
# - A node's data volume is kept when its instance or the stack is deleted.
# - An update of the stack changes no running instance, only what the next one is launched with; the groups have no update
#   policy, and deploy/ec2/stack-policy.json refuses to replace them. Software is upgraded in place (docs/guides/ec2.md).
# - An instance that is lost comes back by itself, with its address and its volume.

Parameters:
  Zone1:
    Type: AWS::EC2::AvailabilityZone::Name
    Description: Availability zone of node n1, of the first proxy and of the client.
  Zone2:
    Type: AWS::EC2::AvailabilityZone::Name
    Description: Availability zone of node n2 and of the second proxy.
  Zone3:
    Type: AWS::EC2::AvailabilityZone::Name
    Description: Availability zone of node n3.
  InstanceType:
    Type: String
    Default: m7g.large
    Description: Type of all instances. Types with burst credits (t3, t4g) are for trials, not for benchmarks.
  Ami:
    # Not an SSM parameter that names the newest image: CloudFormation would resolve it again at every update, and a lost
    # instance would come back with an image that nobody has tried.
    Type: AWS::EC2::Image::Id
    Description: ID of an Amazon Linux 2023 image for the processor of InstanceType.
  DataVolumeGiB:
    Type: Number
    Default: 20
    MinValue: 4
    MaxValue: 16384
    Description: Size of each node's gp3 data volume. An update can enlarge it.
  DataVolumeKey:
    # Not Amazon's by default: the key of an existing stack's volumes cannot change.
    Type: String
    Default: ""
    AllowedValues: ["", alias/aws/ebs]
    Description: >-
      Key of the data volumes. Give alias/aws/ebs for a new stack. Empty means the account's default key, which the nodes may
      use only if it is that one. An update cannot change it.
  ClientVolumeGiB:
    Type: Number
    Default: 40
    MinValue: 8
    MaxValue: 16384
    Description: Size of the client instance's root volume, on which the backup is verified. Give twice DataVolumeGiB.
  SecondProxy:
    Type: String
    Default: "no"
    AllowedValues: ["yes", "no"]
    Description: Whether there is a second proxy instance, in the second zone. An update can add it.
  RenewCertificates:
    Type: String
    Default: "yes"
    AllowedValues: ["yes", "no"]
    Description: >-
      Whether the client instance renews all certificates, with the secret PREFIX/authorities. With no, the authorities' keys
      can stay offline, and you renew.
  EnableAuth:
    # Not by default: an update would lock the applications of an existing stack out.
    Type: String
    Default: "no"
    AllowedValues: ["yes", "no"]
    Description: >-
      Whether each new client instance turns authentication on. Give yes for a new stack. Without authentication, every
      client certificate may read and write all keys. Changing it to no does not turn authentication off.
  AddressPrefix:
    Type: String
    Default: "10.80"
    AllowedPattern: "[0-9]{1,3}\\.[0-9]{1,3}"
    Description: First two bytes of all addresses. The VPC is PREFIX.0.0/16.
  Bucket:
    Type: String
    AllowedPattern: "[a-z0-9.-]{3,63}"
    Description: S3 bucket with raftd/release.tar.gz, which deploy/ec2/release.sh uploads.
  SecretPrefix:
    Type: String
    Default: raftd
    AllowedPattern: "[A-Za-z0-9_-]+"
    Description: >-
      Certificates are the secrets PREFIX/n1, /n2, /n3, /p1, /p2 and /client in Secrets Manager, which
      deploy/ec2/release.sh writes.

Rules:
  ThreeZones:
    Assertions:
      - Assert: !Not [!Equals [!Ref Zone1, !Ref Zone2]]
        AssertDescription: Zone1 and Zone2 must differ
      - Assert: !Not [!Equals [!Ref Zone1, !Ref Zone3]]
        AssertDescription: Zone1 and Zone3 must differ
      - Assert: !Not [!Equals [!Ref Zone2, !Ref Zone3]]
        AssertDescription: Zone2 and Zone3 must differ

Conditions:
  NamesDataVolumeKey: !Not [!Equals [!Ref DataVolumeKey, ""]]
  HasSecondProxy: !Equals [!Ref SecondProxy, "yes"]
  EnablesAuth: !Equals [!Ref EnableAuth, "yes"]
  RenewsCertificates: !Equals [!Ref RenewCertificates, "yes"]

Resources:

  # The network: one private subnet per zone. Packages and Session Manager are reached through one NAT gateway in the
  # first zone. If that zone fails, the cluster still serves, but nobody can install software or log in.

  Network:
    Type: AWS::EC2::VPC
    Properties:
      CidrBlock: !Sub "${AddressPrefix}.0.0/16"
      EnableDnsSupport: true
      EnableDnsHostnames: true
      Tags: [{Key: Name, Value: !Ref AWS::StackName}]
  InternetGateway:
    Type: AWS::EC2::InternetGateway
  InternetAttachment:
    Type: AWS::EC2::VPCGatewayAttachment
    Properties:
      VpcId: !Ref Network
      InternetGatewayId: !Ref InternetGateway
  PublicSubnet:
    Type: AWS::EC2::Subnet
    Properties:
      VpcId: !Ref Network
      AvailabilityZone: !Ref Zone1
      CidrBlock: !Sub "${AddressPrefix}.0.0/24"
  PublicRoutes:
    Type: AWS::EC2::RouteTable
    Properties:
      VpcId: !Ref Network
  PublicRoute:
    Type: AWS::EC2::Route
    DependsOn: InternetAttachment
    Properties:
      RouteTableId: !Ref PublicRoutes
      DestinationCidrBlock: 0.0.0.0/0
      GatewayId: !Ref InternetGateway
  PublicRoutesOfSubnet:
    Type: AWS::EC2::SubnetRouteTableAssociation
    Properties:
      SubnetId: !Ref PublicSubnet
      RouteTableId: !Ref PublicRoutes
  NatAddress:
    Type: AWS::EC2::EIP
    DependsOn: InternetAttachment
    Properties:
      Domain: vpc
  NatGateway:
    Type: AWS::EC2::NatGateway
    Properties:
      SubnetId: !Ref PublicSubnet
      AllocationId: !GetAtt NatAddress.AllocationId
  PrivateRoutes:
    Type: AWS::EC2::RouteTable
    Properties:
      VpcId: !Ref Network
  PrivateRoute:
    Type: AWS::EC2::Route
    Properties:
      RouteTableId: !Ref PrivateRoutes
      DestinationCidrBlock: 0.0.0.0/0
      NatGatewayId: !Ref NatGateway
  # A gateway endpoint is free. Without it the NAT gateway would charge for downloads from S3: the release and the
  # packages of Amazon Linux.
  StorageEndpoint:
    Type: AWS::EC2::VPCEndpoint
    Properties:
      VpcId: !Ref Network
      ServiceName: !Sub "com.amazonaws.${AWS::Region}.s3"
      RouteTableIds: [!Ref PrivateRoutes]
  Subnet1:
    Type: AWS::EC2::Subnet
    Properties:
      VpcId: !Ref Network
      AvailabilityZone: !Ref Zone1
      CidrBlock: !Sub "${AddressPrefix}.1.0/24"
  RoutesOfSubnet1:
    Type: AWS::EC2::SubnetRouteTableAssociation
    Properties:
      SubnetId: !Ref Subnet1
      RouteTableId: !Ref PrivateRoutes
  Subnet2:
    Type: AWS::EC2::Subnet
    Properties:
      VpcId: !Ref Network
      AvailabilityZone: !Ref Zone2
      CidrBlock: !Sub "${AddressPrefix}.2.0/24"
  RoutesOfSubnet2:
    Type: AWS::EC2::SubnetRouteTableAssociation
    Properties:
      SubnetId: !Ref Subnet2
      RouteTableId: !Ref PrivateRoutes
  Subnet3:
    Type: AWS::EC2::Subnet
    Properties:
      VpcId: !Ref Network
      AvailabilityZone: !Ref Zone3
      CidrBlock: !Sub "${AddressPrefix}.3.0/24"
  RoutesOfSubnet3:
    Type: AWS::EC2::SubnetRouteTableAssociation
    Properties:
      SubnetId: !Ref Subnet3
      RouteTableId: !Ref PrivateRoutes

  # Allowed connections: client -> proxy, proxy -> nodes, node <-> node, by security group; and outgoing HTTPS for packages,
  # Session Manager and secrets. Security groups do not apply to DNS, NTP and instance metadata.

  ClientGroup:
    Type: AWS::EC2::SecurityGroup
    Properties:
      GroupDescription: Clients of a raftd cluster
      VpcId: !Ref Network
      # An explicit rule replaces the default one, which allows all outgoing traffic.
      SecurityGroupEgress:
        - {IpProtocol: tcp, FromPort: 443, ToPort: 443, CidrIp: 0.0.0.0/0, Description: HTTPS}
  ProxyGroup:
    Type: AWS::EC2::SecurityGroup
    Properties:
      GroupDescription: Proxies of a raftd cluster
      VpcId: !Ref Network
      # An explicit rule replaces the default one, which allows all outgoing traffic.
      SecurityGroupEgress:
        - {IpProtocol: tcp, FromPort: 443, ToPort: 443, CidrIp: 0.0.0.0/0, Description: HTTPS}
  NodeGroup:
    Type: AWS::EC2::SecurityGroup
    Properties:
      GroupDescription: Data nodes of a raftd cluster
      VpcId: !Ref Network
      # An explicit rule replaces the default one, which allows all outgoing traffic.
      SecurityGroupEgress:
        - {IpProtocol: tcp, FromPort: 443, ToPort: 443, CidrIp: 0.0.0.0/0, Description: HTTPS}
  ProxyFromClient:
    Type: AWS::EC2::SecurityGroupIngress
    Properties:
      GroupId: !GetAtt ProxyGroup.GroupId
      SourceSecurityGroupId: !GetAtt ClientGroup.GroupId
      IpProtocol: tcp
      FromPort: 2379
      ToPort: 2379
  ClientToProxy:
    Type: AWS::EC2::SecurityGroupEgress
    Properties:
      GroupId: !GetAtt ClientGroup.GroupId
      DestinationSecurityGroupId: !GetAtt ProxyGroup.GroupId
      IpProtocol: tcp
      FromPort: 2379
      ToPort: 2379
  NodeFromProxy:
    Type: AWS::EC2::SecurityGroupIngress
    Properties:
      GroupId: !GetAtt NodeGroup.GroupId
      SourceSecurityGroupId: !GetAtt ProxyGroup.GroupId
      IpProtocol: tcp
      FromPort: 2379
      ToPort: 2379
  ProxyToNode:
    Type: AWS::EC2::SecurityGroupEgress
    Properties:
      GroupId: !GetAtt ProxyGroup.GroupId
      DestinationSecurityGroupId: !GetAtt NodeGroup.GroupId
      IpProtocol: tcp
      FromPort: 2379
      ToPort: 2379
  NodeFromNode:
    Type: AWS::EC2::SecurityGroupIngress
    Properties:
      GroupId: !GetAtt NodeGroup.GroupId
      SourceSecurityGroupId: !GetAtt NodeGroup.GroupId
      IpProtocol: tcp
      FromPort: 2379
      ToPort: 2380
  NodeToNode:
    Type: AWS::EC2::SecurityGroupEgress
    Properties:
      GroupId: !GetAtt NodeGroup.GroupId
      DestinationSecurityGroupId: !GetAtt NodeGroup.GroupId
      IpProtocol: tcp
      FromPort: 2379
      ToPort: 2380

  # Each instance has its own role, tagged with its name, so that one policy lets each instance read its own secret only.

  InstancePolicy:
    Type: AWS::IAM::ManagedPolicy
    Properties:
      Description: Lets an instance of a raftd cluster download the release and its own certificates
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Effect: Allow
            Action: s3:GetObject
            Resource: !Sub "arn:${AWS::Partition}:s3:::${Bucket}/raftd/*"
          - Effect: Allow
            Action: secretsmanager:GetSecretValue
            Resource: !Sub "arn:${AWS::Partition}:secretsmanager:${AWS::Region}:${AWS::AccountId}:secret:\
              ${SecretPrefix}/${!aws:PrincipalTag/raftd-name}-??????"
          # AmazonSSMManagedInstanceCore would let it read the account's whole Parameter Store.
          - {Effect: Deny, Action: ["ssm:GetParameter", "ssm:GetParameters"], Resource: "*"}
  VolumePolicy:
    Type: AWS::IAM::ManagedPolicy
    Properties:
      Description: Lets a node of a raftd cluster attach its own data volume, and create one if that is gone
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          - {Effect: Allow, Action: "ec2:DescribeVolumes", Resource: "*"}
          - Effect: Allow
            Action: ec2:AttachVolume
            Resource:
              - !Sub "arn:${AWS::Partition}:ec2:${AWS::Region}:${AWS::AccountId}:instance/*"
              - !Sub "arn:${AWS::Partition}:ec2:${AWS::Region}:${AWS::AccountId}:volume/*"
            Condition:
              StringEquals: {"aws:ResourceTag/raftd-owner": !Sub "${AWS::StackName}-${!aws:PrincipalTag/raftd-name}"}
          - Effect: Allow
            Action: ec2:CreateVolume
            Resource: !Sub "arn:${AWS::Partition}:ec2:${AWS::Region}:${AWS::AccountId}:volume/*"
            Condition:
              StringEquals: {"aws:RequestTag/raftd-owner": !Sub "${AWS::StackName}-${!aws:PrincipalTag/raftd-name}"}
          - Effect: Allow
            Action: ec2:CreateTags
            Resource: !Sub "arn:${AWS::Partition}:ec2:${AWS::Region}:${AWS::AccountId}:volume/*"
            Condition:
              StringEquals: {"ec2:CreateAction": CreateVolume}
          # The tag that keeps a volume from being formatted again. An instance cannot remove it.
          - Effect: Allow
            Action: ec2:CreateTags
            Resource: !Sub "arn:${AWS::Partition}:ec2:${AWS::Region}:${AWS::AccountId}:volume/*"
            Condition:
              StringEquals: {"aws:ResourceTag/raftd-owner": !Sub "${AWS::StackName}-${!aws:PrincipalTag/raftd-name}"}
              ForAllValues:StringEquals: {"aws:TagKeys": [raftd-formatted]}
  RenewalPolicy:
    Type: AWS::IAM::ManagedPolicy
    Condition: RenewsCertificates
    Properties:
      Description: Lets the client instance of a raftd cluster renew all certificates
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Effect: Allow
            Action: ["secretsmanager:GetSecretValue", "secretsmanager:PutSecretValue"]
            Resource: !Sub "arn:${AWS::Partition}:secretsmanager:${AWS::Region}:${AWS::AccountId}:secret:${SecretPrefix}/*"
          # To find the applications' secrets. It shows no values, and cannot be limited to a prefix.
          - {Effect: Allow, Action: "secretsmanager:ListSecrets", Resource: "*"}
          - Effect: Deny
            Action: secretsmanager:PutSecretValue
            Resource: !Sub "arn:${AWS::Partition}:secretsmanager:${AWS::Region}:${AWS::AccountId}:secret:\
              ${SecretPrefix}/authorities-??????"
  Node1Role:
    Type: AWS::IAM::Role
    Properties:
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement:
          - {Effect: Allow, Principal: {Service: ec2.amazonaws.com}, Action: "sts:AssumeRole"}
      ManagedPolicyArns:
        - !Sub "arn:${AWS::Partition}:iam::aws:policy/AmazonSSMManagedInstanceCore"
        - !Ref InstancePolicy
        - !Ref VolumePolicy
        - !Ref RestorePolicy
      Tags: [{Key: raftd-name, Value: n1}]
  Node1Profile:
    Type: AWS::IAM::InstanceProfile
    Properties:
      Roles: [!Ref Node1Role]
  Node2Role:
    Type: AWS::IAM::Role
    Properties:
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement:
          - {Effect: Allow, Principal: {Service: ec2.amazonaws.com}, Action: "sts:AssumeRole"}
      ManagedPolicyArns:
        - !Sub "arn:${AWS::Partition}:iam::aws:policy/AmazonSSMManagedInstanceCore"
        - !Ref InstancePolicy
        - !Ref VolumePolicy
        - !Ref RestorePolicy
      Tags: [{Key: raftd-name, Value: n2}]
  Node2Profile:
    Type: AWS::IAM::InstanceProfile
    Properties:
      Roles: [!Ref Node2Role]
  Node3Role:
    Type: AWS::IAM::Role
    Properties:
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement:
          - {Effect: Allow, Principal: {Service: ec2.amazonaws.com}, Action: "sts:AssumeRole"}
      ManagedPolicyArns:
        - !Sub "arn:${AWS::Partition}:iam::aws:policy/AmazonSSMManagedInstanceCore"
        - !Ref InstancePolicy
        - !Ref VolumePolicy
        - !Ref RestorePolicy
      Tags: [{Key: raftd-name, Value: n3}]
  Node3Profile:
    Type: AWS::IAM::InstanceProfile
    Properties:
      Roles: [!Ref Node3Role]
  Proxy1Role:
    Type: AWS::IAM::Role
    Properties:
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement:
          - {Effect: Allow, Principal: {Service: ec2.amazonaws.com}, Action: "sts:AssumeRole"}
      ManagedPolicyArns:
        - !Sub "arn:${AWS::Partition}:iam::aws:policy/AmazonSSMManagedInstanceCore"
        - !Ref InstancePolicy
      Tags: [{Key: raftd-name, Value: p1}]
  Proxy1Profile:
    Type: AWS::IAM::InstanceProfile
    Properties:
      Roles: [!Ref Proxy1Role]
  Proxy2Role:
    Type: AWS::IAM::Role
    Condition: HasSecondProxy
    Properties:
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement:
          - {Effect: Allow, Principal: {Service: ec2.amazonaws.com}, Action: "sts:AssumeRole"}
      ManagedPolicyArns:
        - !Sub "arn:${AWS::Partition}:iam::aws:policy/AmazonSSMManagedInstanceCore"
        - !Ref InstancePolicy
      Tags: [{Key: raftd-name, Value: p2}]
  Proxy2Profile:
    Type: AWS::IAM::InstanceProfile
    Condition: HasSecondProxy
    Properties:
      Roles: [!Ref Proxy2Role]
  ClientRole:
    Type: AWS::IAM::Role
    Properties:
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement:
          - {Effect: Allow, Principal: {Service: ec2.amazonaws.com}, Action: "sts:AssumeRole"}
      ManagedPolicyArns:
        - !Sub "arn:${AWS::Partition}:iam::aws:policy/AmazonSSMManagedInstanceCore"
        - !Ref InstancePolicy
        - !Ref BackupPolicy
        - !If [RenewsCertificates, !Ref RenewalPolicy, !Ref AWS::NoValue]
      Tags: [{Key: raftd-name, Value: client}]
  ClientProfile:
    Type: AWS::IAM::InstanceProfile
    Properties:
      Roles: [!Ref ClientRole]

  # The client instance runs the continuous backup. It cannot delete versions, so what it deletes stays for 30 days.

  BackupBucket:
    Type: AWS::S3::Bucket
    DeletionPolicy: RetainExceptOnCreate
    UpdateReplacePolicy: Retain
    Properties:
      BucketEncryption:
        ServerSideEncryptionConfiguration:
          - ServerSideEncryptionByDefault: {SSEAlgorithm: AES256}
      VersioningConfiguration: {Status: Enabled}
      PublicAccessBlockConfiguration:
        {BlockPublicAcls: true, BlockPublicPolicy: true, IgnorePublicAcls: true, RestrictPublicBuckets: true}
      LifecycleConfiguration:
        Rules:
          - Status: Enabled
            NoncurrentVersionExpiration: {NoncurrentDays: 30}
            ExpiredObjectDeleteMarker: true
            AbortIncompleteMultipartUpload: {DaysAfterInitiation: 1}
  BackupPolicy:
    Type: AWS::IAM::ManagedPolicy
    Properties:
      Description: Lets the client instance of a raftd cluster keep its backup
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Effect: Allow
            Action: s3:ListBucket
            Resource: !Sub "arn:${AWS::Partition}:s3:::${BackupBucket}"
          - Effect: Allow
            Action: ["s3:GetObject", "s3:PutObject", "s3:DeleteObject", "s3:AbortMultipartUpload"]
            Resource:
              - !Sub "arn:${AWS::Partition}:s3:::${BackupBucket}/cluster/*"
              - !Sub "arn:${AWS::Partition}:s3:::${BackupBucket}/restore/*"
  # No security group lets the client reach a node, so a restored snapshot travels through the bucket.
  RestorePolicy:
    Type: AWS::IAM::ManagedPolicy
    Properties:
      Description: Lets a node of a raftd cluster download a snapshot that the client instance has restored
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Effect: Allow
            Action: s3:GetObject
            Resource: !Sub "arn:${AWS::Partition}:s3:::${BackupBucket}/restore/*"

  # The stack is complete when every instance has signalled that its services run. The log of an instance's first boot is
  # its /var/log/cloud-init-output.log.

  Signal:
    Type: AWS::CloudFormation::WaitConditionHandle
  Ready:
    Type: AWS::CloudFormation::WaitCondition
    DependsOn: [Node1, Node2, Node3, Proxy1, Client]
    Properties:
      Handle: !Ref Signal
      Timeout: "1200"
      Count: 5
  # A separate one, because a wait condition cannot be updated and the second proxy may be added later.
  SecondSignal:
    Type: AWS::CloudFormation::WaitConditionHandle
    Condition: HasSecondProxy
  SecondReady:
    Type: AWS::CloudFormation::WaitCondition
    Condition: HasSecondProxy
    DependsOn: Proxy2
    Properties:
      Handle: !Ref SecondSignal
      Timeout: "1200"
      Count: 1

  # Each machine is an auto-scaling group of one instance, which EC2 replaces when it is terminated or fails its status checks.
  # The address belongs to a network interface that outlives the instance. A group that launches with an existing interface
  # names its zone, not a subnet. A first boot that fails is repeated after five minutes.

  # The data nodes. Each attaches its volume at its first boot. n1 is preferred as leader, because the proxy is in its zone.

  Node1Volume:
    Type: AWS::EC2::Volume
    DeletionPolicy: RetainExceptOnCreate
    UpdateReplacePolicy: Retain
    Properties:
      AvailabilityZone: !Ref Zone1
      VolumeType: gp3
      Size: !Ref DataVolumeGiB
      Encrypted: true
      KmsKeyId: !If [NamesDataVolumeKey, !Ref DataVolumeKey, !Ref AWS::NoValue]
      Tags:
        - {Key: Name, Value: !Sub "${AWS::StackName}-n1-data"}
        - {Key: raftd-owner, Value: !Sub "${AWS::StackName}-n1"}
  Node1Interface:
    Type: AWS::EC2::NetworkInterface
    Properties:
      SubnetId: !Ref Subnet1
      PrivateIpAddress: !Sub "${AddressPrefix}.1.11"
      GroupSet: [!GetAtt NodeGroup.GroupId]
  Node1Template:
    Type: AWS::EC2::LaunchTemplate
    Properties:
      LaunchTemplateData:
        ImageId: !Ref Ami
        InstanceType: !Ref InstanceType
        NetworkInterfaces: [{DeviceIndex: 0, NetworkInterfaceId: !Ref Node1Interface}]
        IamInstanceProfile: {Name: !Ref Node1Profile}
        MetadataOptions: {HttpTokens: required, HttpPutResponseHopLimit: 1}
        BlockDeviceMappings:
          - DeviceName: /dev/xvda
            Ebs: {VolumeType: gp3, VolumeSize: 8, Encrypted: true, KmsKeyId: alias/aws/ebs, DeleteOnTermination: true}
        UserData:
          Fn::Base64: !Sub |
            #!/bin/bash
            set -euo pipefail
            trap '[ $? = 0 ] || systemd-run --on-active=5m /var/lib/cloud/instance/scripts/part-001' EXIT
            export AWS_DEFAULT_REGION=${AWS::Region}
            export AWS_METADATA_SERVICE_TIMEOUT=60 AWS_METADATA_SERVICE_NUM_ATTEMPTS=5
            aws s3 cp --only-show-errors s3://${Bucket}/raftd/release.tar.gz /root/release.tar.gz
            mkdir -p /opt/raftd-release
            tar -xzf /root/release.tar.gz -C /opt/raftd-release
            /opt/raftd-release/deploy/ec2/setup.sh node --name n1 \
              --secret ${SecretPrefix}/n1 --signal '${Signal}' \
              --volume ${Node1Volume} --attach ${AWS::StackName}-n1,${Zone1},${DataVolumeGiB} --priority 1 \
              --members n1=${AddressPrefix}.1.11,n2=${AddressPrefix}.2.12,n3=${AddressPrefix}.3.13
  Node1:
    Type: AWS::AutoScaling::AutoScalingGroup
    DependsOn: [RoutesOfSubnet1, PrivateRoute, StorageEndpoint]
    Properties:
      LaunchTemplate: {LaunchTemplateId: !Ref Node1Template, Version: !GetAtt Node1Template.LatestVersionNumber}
      AvailabilityZones: [!Ref Zone1]
      MinSize: "0"
      MaxSize: "1"
      DesiredCapacity: "1"
      Tags:
        - {Key: Name, Value: !Sub "${AWS::StackName}-n1", PropagateAtLaunch: true}
        - {Key: raftd-owner, Value: !Sub "${AWS::StackName}-n1", PropagateAtLaunch: true}
        - {Key: raftd-role, Value: node, PropagateAtLaunch: true}
  Node2Volume:
    Type: AWS::EC2::Volume
    DeletionPolicy: RetainExceptOnCreate
    UpdateReplacePolicy: Retain
    Properties:
      AvailabilityZone: !Ref Zone2
      VolumeType: gp3
      Size: !Ref DataVolumeGiB
      Encrypted: true
      KmsKeyId: !If [NamesDataVolumeKey, !Ref DataVolumeKey, !Ref AWS::NoValue]
      Tags:
        - {Key: Name, Value: !Sub "${AWS::StackName}-n2-data"}
        - {Key: raftd-owner, Value: !Sub "${AWS::StackName}-n2"}
  Node2Interface:
    Type: AWS::EC2::NetworkInterface
    Properties:
      SubnetId: !Ref Subnet2
      PrivateIpAddress: !Sub "${AddressPrefix}.2.12"
      GroupSet: [!GetAtt NodeGroup.GroupId]
  Node2Template:
    Type: AWS::EC2::LaunchTemplate
    Properties:
      LaunchTemplateData:
        ImageId: !Ref Ami
        InstanceType: !Ref InstanceType
        NetworkInterfaces: [{DeviceIndex: 0, NetworkInterfaceId: !Ref Node2Interface}]
        IamInstanceProfile: {Name: !Ref Node2Profile}
        MetadataOptions: {HttpTokens: required, HttpPutResponseHopLimit: 1}
        BlockDeviceMappings:
          - DeviceName: /dev/xvda
            Ebs: {VolumeType: gp3, VolumeSize: 8, Encrypted: true, KmsKeyId: alias/aws/ebs, DeleteOnTermination: true}
        UserData:
          Fn::Base64: !Sub |
            #!/bin/bash
            set -euo pipefail
            trap '[ $? = 0 ] || systemd-run --on-active=5m /var/lib/cloud/instance/scripts/part-001' EXIT
            export AWS_DEFAULT_REGION=${AWS::Region}
            export AWS_METADATA_SERVICE_TIMEOUT=60 AWS_METADATA_SERVICE_NUM_ATTEMPTS=5
            aws s3 cp --only-show-errors s3://${Bucket}/raftd/release.tar.gz /root/release.tar.gz
            mkdir -p /opt/raftd-release
            tar -xzf /root/release.tar.gz -C /opt/raftd-release
            /opt/raftd-release/deploy/ec2/setup.sh node --name n2 \
              --secret ${SecretPrefix}/n2 --signal '${Signal}' \
              --volume ${Node2Volume} --attach ${AWS::StackName}-n2,${Zone2},${DataVolumeGiB} \
              --members n1=${AddressPrefix}.1.11,n2=${AddressPrefix}.2.12,n3=${AddressPrefix}.3.13
  Node2:
    Type: AWS::AutoScaling::AutoScalingGroup
    DependsOn: [RoutesOfSubnet2, PrivateRoute, StorageEndpoint]
    Properties:
      LaunchTemplate: {LaunchTemplateId: !Ref Node2Template, Version: !GetAtt Node2Template.LatestVersionNumber}
      AvailabilityZones: [!Ref Zone2]
      MinSize: "0"
      MaxSize: "1"
      DesiredCapacity: "1"
      Tags:
        - {Key: Name, Value: !Sub "${AWS::StackName}-n2", PropagateAtLaunch: true}
        - {Key: raftd-owner, Value: !Sub "${AWS::StackName}-n2", PropagateAtLaunch: true}
        - {Key: raftd-role, Value: node, PropagateAtLaunch: true}
  Node3Volume:
    Type: AWS::EC2::Volume
    DeletionPolicy: RetainExceptOnCreate
    UpdateReplacePolicy: Retain
    Properties:
      AvailabilityZone: !Ref Zone3
      VolumeType: gp3
      Size: !Ref DataVolumeGiB
      Encrypted: true
      KmsKeyId: !If [NamesDataVolumeKey, !Ref DataVolumeKey, !Ref AWS::NoValue]
      Tags:
        - {Key: Name, Value: !Sub "${AWS::StackName}-n3-data"}
        - {Key: raftd-owner, Value: !Sub "${AWS::StackName}-n3"}
  Node3Interface:
    Type: AWS::EC2::NetworkInterface
    Properties:
      SubnetId: !Ref Subnet3
      PrivateIpAddress: !Sub "${AddressPrefix}.3.13"
      GroupSet: [!GetAtt NodeGroup.GroupId]
  Node3Template:
    Type: AWS::EC2::LaunchTemplate
    Properties:
      LaunchTemplateData:
        ImageId: !Ref Ami
        InstanceType: !Ref InstanceType
        NetworkInterfaces: [{DeviceIndex: 0, NetworkInterfaceId: !Ref Node3Interface}]
        IamInstanceProfile: {Name: !Ref Node3Profile}
        MetadataOptions: {HttpTokens: required, HttpPutResponseHopLimit: 1}
        BlockDeviceMappings:
          - DeviceName: /dev/xvda
            Ebs: {VolumeType: gp3, VolumeSize: 8, Encrypted: true, KmsKeyId: alias/aws/ebs, DeleteOnTermination: true}
        UserData:
          Fn::Base64: !Sub |
            #!/bin/bash
            set -euo pipefail
            trap '[ $? = 0 ] || systemd-run --on-active=5m /var/lib/cloud/instance/scripts/part-001' EXIT
            export AWS_DEFAULT_REGION=${AWS::Region}
            export AWS_METADATA_SERVICE_TIMEOUT=60 AWS_METADATA_SERVICE_NUM_ATTEMPTS=5
            aws s3 cp --only-show-errors s3://${Bucket}/raftd/release.tar.gz /root/release.tar.gz
            mkdir -p /opt/raftd-release
            tar -xzf /root/release.tar.gz -C /opt/raftd-release
            /opt/raftd-release/deploy/ec2/setup.sh node --name n3 \
              --secret ${SecretPrefix}/n3 --signal '${Signal}' \
              --volume ${Node3Volume} --attach ${AWS::StackName}-n3,${Zone3},${DataVolumeGiB} \
              --members n1=${AddressPrefix}.1.11,n2=${AddressPrefix}.2.12,n3=${AddressPrefix}.3.13
  Node3:
    Type: AWS::AutoScaling::AutoScalingGroup
    DependsOn: [RoutesOfSubnet3, PrivateRoute, StorageEndpoint]
    Properties:
      LaunchTemplate: {LaunchTemplateId: !Ref Node3Template, Version: !GetAtt Node3Template.LatestVersionNumber}
      AvailabilityZones: [!Ref Zone3]
      MinSize: "0"
      MaxSize: "1"
      DesiredCapacity: "1"
      Tags:
        - {Key: Name, Value: !Sub "${AWS::StackName}-n3", PropagateAtLaunch: true}
        - {Key: raftd-owner, Value: !Sub "${AWS::StackName}-n3", PropagateAtLaunch: true}
        - {Key: raftd-role, Value: node, PropagateAtLaunch: true}

  # The proxies, each nginx in front of two proxyd, and the client, which also runs benchmarks and renews certificates.

  Proxy1Interface:
    Type: AWS::EC2::NetworkInterface
    Properties:
      SubnetId: !Ref Subnet1
      PrivateIpAddress: !Sub "${AddressPrefix}.1.21"
      GroupSet: [!GetAtt ProxyGroup.GroupId]
  Proxy1Template:
    Type: AWS::EC2::LaunchTemplate
    Properties:
      LaunchTemplateData:
        ImageId: !Ref Ami
        InstanceType: !Ref InstanceType
        NetworkInterfaces: [{DeviceIndex: 0, NetworkInterfaceId: !Ref Proxy1Interface}]
        IamInstanceProfile: {Name: !Ref Proxy1Profile}
        MetadataOptions: {HttpTokens: required, HttpPutResponseHopLimit: 1}
        BlockDeviceMappings:
          - DeviceName: /dev/xvda
            Ebs: {VolumeType: gp3, VolumeSize: 8, Encrypted: true, KmsKeyId: alias/aws/ebs, DeleteOnTermination: true}
        UserData:
          Fn::Base64: !Sub |
            #!/bin/bash
            set -euo pipefail
            trap '[ $? = 0 ] || systemd-run --on-active=5m /var/lib/cloud/instance/scripts/part-001' EXIT
            export AWS_DEFAULT_REGION=${AWS::Region}
            export AWS_METADATA_SERVICE_TIMEOUT=60 AWS_METADATA_SERVICE_NUM_ATTEMPTS=5
            aws s3 cp --only-show-errors s3://${Bucket}/raftd/release.tar.gz /root/release.tar.gz
            mkdir -p /opt/raftd-release
            tar -xzf /root/release.tar.gz -C /opt/raftd-release
            /opt/raftd-release/deploy/ec2/setup.sh proxy --name p1 \
              --secret ${SecretPrefix}/p1 --signal '${Signal}' \
              --members n1=${AddressPrefix}.1.11,n2=${AddressPrefix}.2.12,n3=${AddressPrefix}.3.13
  Proxy1:
    Type: AWS::AutoScaling::AutoScalingGroup
    DependsOn: [RoutesOfSubnet1, PrivateRoute, StorageEndpoint]
    Properties:
      LaunchTemplate: {LaunchTemplateId: !Ref Proxy1Template, Version: !GetAtt Proxy1Template.LatestVersionNumber}
      AvailabilityZones: [!Ref Zone1]
      MinSize: "0"
      MaxSize: "1"
      DesiredCapacity: "1"
      Tags:
        - {Key: Name, Value: !Sub "${AWS::StackName}-p1", PropagateAtLaunch: true}
        - {Key: raftd-owner, Value: !Sub "${AWS::StackName}-p1", PropagateAtLaunch: true}
        - {Key: raftd-role, Value: proxy, PropagateAtLaunch: true}
  Proxy2Interface:
    Type: AWS::EC2::NetworkInterface
    Condition: HasSecondProxy
    Properties:
      SubnetId: !Ref Subnet2
      PrivateIpAddress: !Sub "${AddressPrefix}.2.22"
      GroupSet: [!GetAtt ProxyGroup.GroupId]
  Proxy2Template:
    Type: AWS::EC2::LaunchTemplate
    Condition: HasSecondProxy
    Properties:
      LaunchTemplateData:
        ImageId: !Ref Ami
        InstanceType: !Ref InstanceType
        NetworkInterfaces: [{DeviceIndex: 0, NetworkInterfaceId: !Ref Proxy2Interface}]
        IamInstanceProfile: {Name: !Ref Proxy2Profile}
        MetadataOptions: {HttpTokens: required, HttpPutResponseHopLimit: 1}
        BlockDeviceMappings:
          - DeviceName: /dev/xvda
            Ebs: {VolumeType: gp3, VolumeSize: 8, Encrypted: true, KmsKeyId: alias/aws/ebs, DeleteOnTermination: true}
        UserData:
          Fn::Base64: !Sub |
            #!/bin/bash
            set -euo pipefail
            trap '[ $? = 0 ] || systemd-run --on-active=5m /var/lib/cloud/instance/scripts/part-001' EXIT
            export AWS_DEFAULT_REGION=${AWS::Region}
            export AWS_METADATA_SERVICE_TIMEOUT=60 AWS_METADATA_SERVICE_NUM_ATTEMPTS=5
            aws s3 cp --only-show-errors s3://${Bucket}/raftd/release.tar.gz /root/release.tar.gz
            mkdir -p /opt/raftd-release
            tar -xzf /root/release.tar.gz -C /opt/raftd-release
            /opt/raftd-release/deploy/ec2/setup.sh proxy --name p2 \
              --secret ${SecretPrefix}/p2 --signal '${SecondSignal}' \
              --members n1=${AddressPrefix}.1.11,n2=${AddressPrefix}.2.12,n3=${AddressPrefix}.3.13
  Proxy2:
    Type: AWS::AutoScaling::AutoScalingGroup
    Condition: HasSecondProxy
    DependsOn: [RoutesOfSubnet2, PrivateRoute, StorageEndpoint]
    Properties:
      LaunchTemplate: {LaunchTemplateId: !Ref Proxy2Template, Version: !GetAtt Proxy2Template.LatestVersionNumber}
      AvailabilityZones: [!Ref Zone2]
      MinSize: "0"
      MaxSize: "1"
      DesiredCapacity: "1"
      Tags:
        - {Key: Name, Value: !Sub "${AWS::StackName}-p2", PropagateAtLaunch: true}
        - {Key: raftd-owner, Value: !Sub "${AWS::StackName}-p2", PropagateAtLaunch: true}
        - {Key: raftd-role, Value: proxy, PropagateAtLaunch: true}
  ClientInterface:
    Type: AWS::EC2::NetworkInterface
    Properties:
      SubnetId: !Ref Subnet1
      PrivateIpAddress: !Sub "${AddressPrefix}.1.31"
      GroupSet: [!GetAtt ClientGroup.GroupId]
  ClientTemplate:
    Type: AWS::EC2::LaunchTemplate
    Properties:
      LaunchTemplateData:
        ImageId: !Ref Ami
        InstanceType: !Ref InstanceType
        NetworkInterfaces: [{DeviceIndex: 0, NetworkInterfaceId: !Ref ClientInterface}]
        IamInstanceProfile: {Name: !Ref ClientProfile}
        MetadataOptions: {HttpTokens: required, HttpPutResponseHopLimit: 1}
        BlockDeviceMappings:
          - DeviceName: /dev/xvda
            Ebs: {VolumeType: gp3, VolumeSize: !Ref ClientVolumeGiB, Encrypted: true, KmsKeyId: alias/aws/ebs, DeleteOnTermination: true}
        UserData:
          Fn::Base64: !Sub
            - |
                #!/bin/bash
                set -euo pipefail
                trap '[ $? = 0 ] || systemd-run --on-active=5m /var/lib/cloud/instance/scripts/part-001' EXIT
                export AWS_DEFAULT_REGION=${AWS::Region}
                export AWS_METADATA_SERVICE_TIMEOUT=60 AWS_METADATA_SERVICE_NUM_ATTEMPTS=5
                aws s3 cp --only-show-errors s3://${Bucket}/raftd/release.tar.gz /root/release.tar.gz
                mkdir -p /opt/raftd-release
                tar -xzf /root/release.tar.gz -C /opt/raftd-release
                /opt/raftd-release/deploy/ec2/setup.sh client --name client \
                  --secret ${SecretPrefix}/client --signal '${Signal}' \
                  --backup s3://${BackupBucket}/cluster --renew ${RenewCertificates} ${Auth} \
                  --proxies ${Proxies}
            # Left out with no, because the setup.sh of an earlier release refuses the flag.
            - Auth: !If [EnablesAuth, "--auth yes", ""]
              Proxies: !If
                - HasSecondProxy
                - !Sub "${AddressPrefix}.1.21:2379,${AddressPrefix}.2.22:2379"
                - !Sub "${AddressPrefix}.1.21:2379"
  Client:
    Type: AWS::AutoScaling::AutoScalingGroup
    DependsOn: [RoutesOfSubnet1, PrivateRoute, StorageEndpoint]
    Properties:
      LaunchTemplate: {LaunchTemplateId: !Ref ClientTemplate, Version: !GetAtt ClientTemplate.LatestVersionNumber}
      AvailabilityZones: [!Ref Zone1]
      MinSize: "0"
      MaxSize: "1"
      DesiredCapacity: "1"
      Tags:
        - {Key: Name, Value: !Sub "${AWS::StackName}-client", PropagateAtLaunch: true}
        - {Key: raftd-owner, Value: !Sub "${AWS::StackName}-client", PropagateAtLaunch: true}
        - {Key: raftd-role, Value: client, PropagateAtLaunch: true}

Outputs:
  Proxies:
    Description: Addresses that clients connect to
    Value: !If
      - HasSecondProxy
      - !Sub "${AddressPrefix}.1.21:2379,${AddressPrefix}.2.22:2379"
      - !Sub "${AddressPrefix}.1.21:2379"
  Client:
    Description: Auto-scaling group of the client instance
    Value: !Ref Client
  Backup:
    Description: URL of the continuous backup; kept when the stack is deleted
    Value: !Sub "s3://${BackupBucket}/cluster"
  Nodes:
    Description: Auto-scaling groups of n1, n2, n3
    Value: !Sub "${Node1} ${Node2} ${Node3}"
  Volumes:
    Description: First data volumes of n1, n2, n3; kept when the stack is deleted
    Value: !Sub "${Node1Volume} ${Node2Volume} ${Node3Volume}"
