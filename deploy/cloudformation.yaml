AWSTemplateFormatVersion: "2010-09-09"
Description: >-
  Five machines for raftd in three zones, and a bucket for the backup. Nothing is installed: run the command in the Setup output, and then
  run clientctl deliver (docs/guides/ec2.md).

# Changing Image, InstanceType or KeyName affects an instance only once you replace it (docs/guides/ec2.md).
Parameters:
  Zone1: {Type: "AWS::EC2::AvailabilityZone::Name", Description: "Zone of the node n1, the proxy and the client."}
  Zone2: {Type: "AWS::EC2::AvailabilityZone::Name", Description: Zone of the node n2.}
  Zone3: {Type: "AWS::EC2::AvailabilityZone::Name", Description: Zone of the node n3.}
  # Not an SSM parameter that names the newest image: each update of the stack would then replace the instances.
  Image: {Type: "AWS::EC2::Image::Id", Description: "Ubuntu 24.04 or later, for the processor of InstanceType."}
  InstanceType: {Type: String, Default: m7i.large, Description: "A Nitro type, for new instances only. T types are throttled or cost extra under load."}
  KeyName: {Type: "AWS::EC2::KeyPair::KeyName", Description: The key pair for SSH.}
  SshFrom:
    Type: String
    AllowedPattern: '(\d{1,3}\.){3}\d{1,3}/(1[6-9]|2\d|3[0-2])|none'
    Description: The network that may reach port 22, such as 198.51.100.7/32, or none to use SSH through Session Manager.
  DataVolumeGiB: {Type: Number, Default: 20, MinValue: 4, Description: Size of each node's data volume.}

Rules:
  ThreeZones:
    Assertions:
      - {Assert: !Not [!Equals [!Ref Zone1, !Ref Zone2]], AssertDescription: Zone1 and Zone2 must differ}
      - {Assert: !Not [!Equals [!Ref Zone1, !Ref Zone3]], AssertDescription: Zone1 and Zone3 must differ}
      - {Assert: !Not [!Equals [!Ref Zone2, !Ref Zone3]], AssertDescription: Zone2 and Zone3 must differ}

Conditions:
  OpensSsh: !Not [!Equals [!Ref SshFrom, none]]

Resources:
  # The instances have public addresses, so their updates and Session Manager need no NAT gateway.
  Network:
    Type: AWS::EC2::VPC
    Properties: {CidrBlock: 10.0.0.0/16, EnableDnsSupport: true, EnableDnsHostnames: true}
  Gateway:
    Type: AWS::EC2::InternetGateway
  GatewayAttachment:
    Type: AWS::EC2::VPCGatewayAttachment
    Properties: {VpcId: !Ref Network, InternetGatewayId: !Ref Gateway}
  Routes:
    Type: AWS::EC2::RouteTable
    Properties: {VpcId: !Ref Network}
  DefaultRoute:
    Type: AWS::EC2::Route
    DependsOn: GatewayAttachment
    Properties: {RouteTableId: !Ref Routes, DestinationCidrBlock: 0.0.0.0/0, GatewayId: !Ref Gateway}
  Subnet1:
    Type: AWS::EC2::Subnet
    Properties: {VpcId: !Ref Network, AvailabilityZone: !Ref Zone1, CidrBlock: 10.0.1.0/24, MapPublicIpOnLaunch: true}
  Subnet2:
    Type: AWS::EC2::Subnet
    Properties: {VpcId: !Ref Network, AvailabilityZone: !Ref Zone2, CidrBlock: 10.0.2.0/24, MapPublicIpOnLaunch: true}
  Subnet3:
    Type: AWS::EC2::Subnet
    Properties: {VpcId: !Ref Network, AvailabilityZone: !Ref Zone3, CidrBlock: 10.0.3.0/24, MapPublicIpOnLaunch: true}
  Routes1:
    Type: AWS::EC2::SubnetRouteTableAssociation
    Properties: {SubnetId: !Ref Subnet1, RouteTableId: !Ref Routes}
  Routes2:
    Type: AWS::EC2::SubnetRouteTableAssociation
    Properties: {SubnetId: !Ref Subnet2, RouteTableId: !Ref Routes}
  Routes3:
    Type: AWS::EC2::SubnetRouteTableAssociation
    Properties: {SubnetId: !Ref Subnet3, RouteTableId: !Ref Routes}

  Group:
    Type: AWS::EC2::SecurityGroup
    Properties: {VpcId: !Ref Network, GroupDescription: The machines of a raftd cluster}
  SshFromOperator:
    Type: AWS::EC2::SecurityGroupIngress
    Condition: OpensSsh
    Properties: {GroupId: !Ref Group, CidrIp: !Ref SshFrom, IpProtocol: tcp, FromPort: 22, ToPort: 22}
  SshForRenewal:
    Type: AWS::EC2::SecurityGroupIngress
    Properties: {GroupId: !Ref Group, SourceSecurityGroupId: !Ref Group, IpProtocol: tcp, FromPort: 22, ToPort: 22}
  NodePorts:
    Type: AWS::EC2::SecurityGroupIngress
    Properties: {GroupId: !Ref Group, SourceSecurityGroupId: !Ref Group, IpProtocol: tcp, FromPort: 2379, ToPort: 2380}
  ProxyPort:
    Type: AWS::EC2::SecurityGroupIngress
    Properties: {GroupId: !Ref Group, SourceSecurityGroupId: !Ref Group, IpProtocol: tcp, FromPort: 5379, ToPort: 5379}

  # The proxy runs the backup. It cannot delete former versions, which stay for 30 days.
  Bucket:
    Type: AWS::S3::Bucket
    DeletionPolicy: RetainExceptOnCreate
    UpdateReplacePolicy: Retain
    Properties:
      VersioningConfiguration: {Status: Enabled}
      PublicAccessBlockConfiguration:
        {BlockPublicAcls: true, BlockPublicPolicy: true, IgnorePublicAcls: true, RestrictPublicBuckets: true}
      LifecycleConfiguration:
        Rules:
          - Status: Enabled
            NoncurrentVersionExpiration: {NoncurrentDays: 30}
            ExpiredObjectDeleteMarker: true
            AbortIncompleteMultipartUpload: {DaysAfterInitiation: 1}
  # Less than AmazonSSMManagedInstanceCore, which can read the account's whole Parameter Store.
  SessionManager:
    Type: AWS::IAM::ManagedPolicy
    Properties:
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Effect: Allow
            Action: ["ssm:UpdateInstanceInformation", "ssmmessages:Create*Channel", "ssmmessages:Open*Channel"]
            Resource: "*"
  Role:
    Type: AWS::IAM::Role
    Properties:
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement: [{Effect: Allow, Principal: {Service: ec2.amazonaws.com}, Action: "sts:AssumeRole"}]
      ManagedPolicyArns: [!Ref SessionManager]
  Profile:
    Type: AWS::IAM::InstanceProfile
    Properties: {Roles: [!Ref Role]}
  BackupRole:
    Type: AWS::IAM::Role
    Properties:
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement: [{Effect: Allow, Principal: {Service: ec2.amazonaws.com}, Action: "sts:AssumeRole"}]
      ManagedPolicyArns: [!Ref SessionManager]
      Policies:
        - PolicyName: backup
          PolicyDocument:
            Version: "2012-10-17"
            Statement:
              - {Effect: Allow, Action: "s3:ListBucket", Resource: !GetAtt Bucket.Arn}
              - Effect: Allow
                Action: ["s3:GetObject", "s3:PutObject", "s3:DeleteObject", "s3:AbortMultipartUpload"]
                Resource: !Sub "${Bucket.Arn}/cluster/*"
  BackupProfile:
    Type: AWS::IAM::InstanceProfile
    Properties: {Roles: [!Ref BackupRole]}

  # The root volume of the proxy must hold the database twice, to verify the backup.
  MachineTemplate:
    Type: AWS::EC2::LaunchTemplate
    Properties:
      LaunchTemplateData:
        ImageId: !Ref Image
        InstanceType: !Ref InstanceType
        KeyName: !Ref KeyName
        SecurityGroupIds: [!Ref Group]
        MetadataOptions: {HttpTokens: required}
        BlockDeviceMappings: [{DeviceName: /dev/sda1, Ebs: {VolumeType: gp3, VolumeSize: 50, Encrypted: true}}]
  NodeTemplate:
    Type: AWS::EC2::LaunchTemplate
    Properties:
      LaunchTemplateData:
        ImageId: !Ref Image
        InstanceType: !Ref InstanceType
        KeyName: !Ref KeyName
        SecurityGroupIds: [!Ref Group]
        MetadataOptions: {HttpTokens: required}
        BlockDeviceMappings: [{DeviceName: /dev/sda1, Ebs: {VolumeType: gp3, VolumeSize: 16, Encrypted: true}}]
        IamInstanceProfile: {Name: !Ref Profile}
        UserData:
          Fn::Base64: !Sub |
            #!/bin/bash
            # Mounts the data volume, and tells the stack.
            set -eu
            status=FAILURE reason='see /var/log/cloud-init-output.log'
            signal() { echo "{\"Status\": \"$status\", \"Reason\": \"$reason\", \"UniqueId\": \"$(hostname)\", \"Data\": \"\"}"; }
            trap 'signal | curl --silent --retry 5 --request PUT --header Content-Type: --data-binary @- "${Signal}"' EXIT
            fail() { reason=$1; echo "$1" >&2; exit 1; }

            # First, because with this line the node does not start without its volume. The machine still boots.
            mkdir -p /var/lib/raftd
            grep -q ' /var/lib/raftd ' /etc/fstab || echo 'LABEL=raftd /var/lib/raftd ext4 noatime,nofail 0 2' >>/etc/fstab
            systemctl daemon-reload

            # The root volume has partitions, and the data volume has none.
            for _ in $(seq 600); do
                for volume in $(ls /dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_* | grep -E '_vol[0-9a-f]+$'); do
                    [ -e "$volume-part1" ] || break 2
                done
                volume=
                sleep 1
            done
            [ "$volume" ] || fail 'no data volume was attached within ten minutes'

            # A new encrypted volume reads as random bytes, so data is known by a signature, or by a copy of ext4's superblock.
            head --bytes=1M "$volume" | wc --bytes | grep -qx 1048576 || fail "cannot read $volume"
            # Only status 2 means that there is no signature.
            has_data=yes
            blkid --probe "$volume" >/dev/null || [ $? != 2 ] || has_data=
            dumpe2fs -V 2>/dev/null || fail "dumpe2fs does not run, so $volume was not formatted"
            for block in 32768 98304 163840 229376; do
                ! dumpe2fs -h -o superblock=$block -o blocksize=4096 "$volume" >/dev/null 2>&1 || has_data=yes
            done
            [ "$has_data" ] || mkfs.ext4 -q -b 4096 -m 0 -L raftd "$volume"
            [ "$(e2label "$volume")" = raftd ] || fail "$volume has other or damaged data, so it was not formatted; try e2fsck"
            mountpoint -q /var/lib/raftd || mount -o noatime "$volume" /var/lib/raftd
            status=SUCCESS reason=mounted

  Volume1:
    Type: AWS::EC2::Volume
    DeletionPolicy: RetainExceptOnCreate
    UpdateReplacePolicy: Retain
    Properties: {AvailabilityZone: !Ref Zone1, Size: !Ref DataVolumeGiB, VolumeType: gp3, Encrypted: true}
  Volume2:
    Type: AWS::EC2::Volume
    DeletionPolicy: RetainExceptOnCreate
    UpdateReplacePolicy: Retain
    Properties: {AvailabilityZone: !Ref Zone2, Size: !Ref DataVolumeGiB, VolumeType: gp3, Encrypted: true}
  Volume3:
    Type: AWS::EC2::Volume
    DeletionPolicy: RetainExceptOnCreate
    UpdateReplacePolicy: Retain
    Properties: {AvailabilityZone: !Ref Zone3, Size: !Ref DataVolumeGiB, VolumeType: gp3, Encrypted: true}

  # The instances keep their version of the template, so no update of the stack replaces them. To replace one, rename it
  # (docs/guides/ec2.md).
  Node1:
    Type: AWS::EC2::Instance
    DependsOn: [DefaultRoute, Routes1]
    Properties:
      LaunchTemplate: {LaunchTemplateId: !Ref NodeTemplate, Version: "1"}
      SubnetId: !Ref Subnet1
      PrivateIpAddress: 10.0.1.11
      Volumes: [{Device: /dev/sdf, VolumeId: !Ref Volume1}]
      Tags: [{Key: Name, Value: !Sub "${AWS::StackName}-n1"}]
  Node2:
    Type: AWS::EC2::Instance
    DependsOn: [DefaultRoute, Routes2]
    Properties:
      LaunchTemplate: {LaunchTemplateId: !Ref NodeTemplate, Version: "1"}
      SubnetId: !Ref Subnet2
      PrivateIpAddress: 10.0.2.12
      Volumes: [{Device: /dev/sdf, VolumeId: !Ref Volume2}]
      Tags: [{Key: Name, Value: !Sub "${AWS::StackName}-n2"}]
  Node3:
    Type: AWS::EC2::Instance
    DependsOn: [DefaultRoute, Routes3]
    Properties:
      LaunchTemplate: {LaunchTemplateId: !Ref NodeTemplate, Version: "1"}
      SubnetId: !Ref Subnet3
      PrivateIpAddress: 10.0.3.13
      Volumes: [{Device: /dev/sdf, VolumeId: !Ref Volume3}]
      Tags: [{Key: Name, Value: !Sub "${AWS::StackName}-n3"}]
  Proxy:
    Type: AWS::EC2::Instance
    DependsOn: [DefaultRoute, Routes1]
    Properties:
      LaunchTemplate: {LaunchTemplateId: !Ref MachineTemplate, Version: "1"}
      SubnetId: !Ref Subnet1
      PrivateIpAddress: 10.0.1.10
      IamInstanceProfile: !Ref BackupProfile
      Tags: [{Key: Name, Value: !Sub "${AWS::StackName}-p1"}]
  Client:
    Type: AWS::EC2::Instance
    DependsOn: [DefaultRoute, Routes1]
    Properties:
      LaunchTemplate: {LaunchTemplateId: !Ref MachineTemplate, Version: "1"}
      SubnetId: !Ref Subnet1
      PrivateIpAddress: 10.0.1.20
      IamInstanceProfile: !Ref Profile
      Tags: [{Key: Name, Value: !Sub "${AWS::StackName}-app"}]

  # The stack is created only when all three volumes are mounted. Its updates do not wait.
  Signal:
    Type: AWS::CloudFormation::WaitConditionHandle
  Mounted:
    Type: AWS::CloudFormation::WaitCondition
    DependsOn: [Node1, Node2, Node3]
    Properties: {Handle: !Ref Signal, Count: 3, Timeout: "900"}

Outputs:
  Setup:
    Description: Run this command in the root of a checkout, with --ssh-key FILE unless your SSH agent has the key.
    Value: !Sub
      - >-
        clientctl setup --nginx --ssh-user ubuntu --backup s3://${Bucket}/cluster --renew-on p1
        --node n1=10.0.1.11 --ssh n1=${n1} --node n2=10.0.2.12 --ssh n2=${n2} --node n3=10.0.3.13 --ssh n3=${n3}
        --proxy p1=10.0.1.10 --ssh p1=${p1} --client app=10.0.1.20 --ssh app=${app}
      - n1: !If [OpensSsh, !GetAtt Node1.PublicIp, !Ref Node1]
        n2: !If [OpensSsh, !GetAtt Node2.PublicIp, !Ref Node2]
        n3: !If [OpensSsh, !GetAtt Node3.PublicIp, !Ref Node3]
        p1: !If [OpensSsh, !GetAtt Proxy.PublicIp, !Ref Proxy]
        app: !If [OpensSsh, !GetAtt Client.PublicIp, !Ref Client]
