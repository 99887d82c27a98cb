# A fleet on AWS. The book's page "Fleets" has the steps. cfn-lint accepts this file, and its user data have booted in
# containers. It has not run on AWS.
AWSTemplateFormatVersion: "2010-09-09"
Description: A PostgreSQL cluster of pgherd that keeps its number of servers

Parameters:
  Cluster:
    Description: The name of the cluster
    Type: String
    Default: demo
    AllowedPattern: "[a-z][a-z0-9-]{0,39}"
  FleetKey:
    Description: The key of the fleet's record, from `openssl rand -hex 32`
    Type: String
    NoEcho: true
    AllowedPattern: "[0-9a-fA-F]{64}"
  Size:
    Description: The least number of machines
    Type: Number
    Default: 3
    MinValue: 3
    MaxValue: 8
  RecoverAfter:
    Description: How long most machines must be silent before the others go on, such as 10min. That can lose commits
    Type: String
    Default: never
    AllowedPattern: "never|[1-9][0-9]*(min|h)"
  Image:
    Description: An image with pgherd, PostgreSQL, etcd, pgBackRest, cloud-init, curl, the AWS CLI and the SSM agent
    Type: AWS::EC2::Image::Id
  RootDevice:
    Description: The name of the image's root device, which gets the data
    Type: String
    Default: /dev/xvda
  VolumeSize:
    Description: Its size in GiB
    Type: Number
    Default: 100
    MinValue: 20
  VolumeThroughput:
    Description: Its throughput in MiB/s. An update rolls back if a machine needs over an hour to copy the data
    Type: Number
    Default: 250
    MinValue: 125
    MaxValue: 750
  ExistingBucket:
    Description: The bucket of an earlier stack, to recover its cluster. If this is empty, the stack creates a bucket
    Type: String
    Default: ""
    AllowedPattern: "[a-z0-9.-]*"
  InstanceType:
    Type: String
    Default: m7i.large
  Vpc:
    Type: AWS::EC2::VPC::Id
  Subnets:
    Description: One in each of three zones, from which S3, CloudWatch, CloudFormation and SSM can be reached
    Type: List<AWS::EC2::Subnet::Id>
  Clients:
    Description: The network of the applications, such as 10.0.0.0/16
    Type: String
    AllowedPattern: '[0-9]{1,3}(\.[0-9]{1,3}){3}/[0-9]{1,2}'
  HostedZone:
    Type: AWS::Route53::HostedZone::Id
  Domain:
    Description: The domain of that zone, such as db.example.com
    Type: String
    AllowedPattern: "[a-z0-9.-]+"

Conditions:
  CreatesBucket: {"Fn::Equals": [{Ref: ExistingBucket}, ""]}

Resources:
  Backups:
    Type: AWS::S3::Bucket
    Condition: CreatesBucket
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      PublicAccessBlockConfiguration:
        BlockPublicAcls: true
        BlockPublicPolicy: true
        IgnorePublicAcls: true
        RestrictPublicBuckets: true

  Role:
    Type: AWS::IAM::Role
    Properties:
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement:
          - {Effect: Allow, Principal: {Service: ec2.amazonaws.com}, Action: "sts:AssumeRole"}
      ManagedPolicyArns:
        - Fn::Sub: arn:${AWS::Partition}:iam::aws:policy/AmazonSSMManagedInstanceCore
      Policies:
        - PolicyName: fleet
          PolicyDocument:
            Version: "2012-10-17"
            Statement:
              - Effect: Allow
                Action: s3:ListBucket
                Resource:
                  Fn::Sub:
                    - arn:${AWS::Partition}:s3:::${Bucket}
                    - Bucket: {"Fn::If": [CreatesBucket, {Ref: Backups}, {Ref: ExistingBucket}]}
              - Effect: Allow
                Action: ["s3:GetObject", "s3:PutObject", "s3:DeleteObject", "s3:AbortMultipartUpload"]
                Resource:
                  Fn::Sub:
                    - arn:${AWS::Partition}:s3:::${Bucket}/*
                    - Bucket: {"Fn::If": [CreatesBucket, {Ref: Backups}, {Ref: ExistingBucket}]}
              - Effect: Allow
                Action: cloudwatch:PutMetricData
                Resource: "*"
                Condition: {StringEquals: {"cloudwatch:namespace": pgherd}}
              - Effect: Allow
                Action: cloudformation:SignalResource
                Resource: {Ref: "AWS::StackId"}
              - Effect: Allow
                Action: ["autoscaling:DescribeAutoScalingInstances", "elasticloadbalancing:DescribeTargetHealth"]
                Resource: "*"
              - Effect: Allow
                Action: autoscaling:SetInstanceHealth
                Resource: "*"
                Condition:
                  StringEquals: {"autoscaling:ResourceTag/aws:cloudformation:stack-id": {Ref: "AWS::StackId"}}

  Profile:
    Type: AWS::IAM::InstanceProfile
    Properties:
      Roles: [{Ref: Role}]

  BalancerGroup:
    Type: AWS::EC2::SecurityGroup
    Properties:
      GroupDescription: The load balancers of the cluster
      VpcId: {Ref: Vpc}
      SecurityGroupIngress:
        - {IpProtocol: tcp, FromPort: 5432, ToPort: 5432, CidrIp: {Ref: Clients}}

  MachineGroup:
    Type: AWS::EC2::SecurityGroup
    Properties:
      GroupDescription: The machines of the cluster
      VpcId: {Ref: Vpc}
      SecurityGroupIngress:
        - {IpProtocol: tcp, FromPort: 5432, ToPort: 5432, SourceSecurityGroupId: {Ref: BalancerGroup}}
        - {IpProtocol: tcp, FromPort: 8008, ToPort: 8008, SourceSecurityGroupId: {Ref: BalancerGroup}}

  BetweenMachines:
    Type: AWS::EC2::SecurityGroupIngress
    Properties:
      Description: PostgreSQL, etcd, the REST API and the datagrams of fast failover
      GroupId: {Ref: MachineGroup}
      SourceSecurityGroupId: {Ref: MachineGroup}
      IpProtocol: "-1"

  Machine:
    Type: AWS::EC2::LaunchTemplate
    Properties:
      LaunchTemplateData:
        ImageId: {Ref: Image}
        InstanceType: {Ref: InstanceType}
        IamInstanceProfile: {Arn: {"Fn::GetAtt": [Profile, Arn]}}
        SecurityGroupIds: [{Ref: MachineGroup}]
        MetadataOptions: {HttpTokens: required}
        BlockDeviceMappings:
          - DeviceName: {Ref: RootDevice}
            Ebs: {VolumeType: gp3, VolumeSize: {Ref: VolumeSize}, Throughput: {Ref: VolumeThroughput}, Encrypted: true}
        UserData:
          Fn::Base64:
            Fn::Sub:
              - |
                #cloud-config
                write_files:
                  - path: /etc/pgherd/fleet.yml
                    owner: root:root
                    permissions: "0600"
                    content: |
                      scope: "${Cluster}"
                      fleet:
                        size: ${Size}
                        recover_after: ${RecoverAfter}
                      backup:
                        engine: pgbackrest
                        repository: ${Repository}
                      bootstrap:
                        dcs:
                          postgresql:
                            # The load balancers drop a connection after 350 idle seconds.
                            parameters: {tcp_keepalives_idle: 120}
                  - path: /etc/pgherd/fleet.key
                    owner: root:root
                    permissions: "0600"
                    content: |
                      ${FleetKey}
                  - path: /usr/local/bin/pgherd-aws
                    owner: root:root
                    permissions: "0755"
                    content: |
                      #!/bin/sh
                      # Connects this machine's member with its Auto Scaling Group.
                      export AWS_DEFAULT_REGION='${AWS::Region}'
                      machine=$(cat /var/lib/cloud/data/instance-id)
                      ask() { curl --fail --silent --insecure --noproxy '*' --max-time 10 "https://127.0.0.1:8008/$1"; }

                      # Lets a rolling update go on. Outside of an update, all attempts are refused.
                      signal_readiness() {
                        until ask readiness; do sleep 5; done
                        for _ in $(seq 20); do
                          aws cloudformation signal-resource --stack-name '${AWS::StackName}' --logical-resource-id Machines \
                            --unique-id "$machine" --status SUCCESS && return
                          sleep 30
                        done
                      }
                      send_load() {
                        while :; do
                          value=$(ask metrics | awk '/^patroni_replica[{]/ { replica = $2 } /^pgherd_read_load[{]/ && replica { print $2 }')
                          [ -z "$value" ] || aws cloudwatch put-metric-data --namespace pgherd --metric-name pgherd_read_load \
                            --dimensions 'Stack=${AWS::StackName}' --value "$value"
                          sleep 20
                        done
                      }
                      other_leader() {
                        aws elbv2 describe-target-health --target-group-arn '${LeaderTargets}' --output text \
                          --query "TargetHealthDescriptions[?TargetHealth.State=='healthy' && Target.Id!='$machine'].Target.Id"
                      }
                      # Asks for a replacement after ten silent minutes. Without another leader, this disk may have the only copy.
                      watch_liveness() {
                        failures=0
                        while sleep 20; do
                          if ask liveness >/dev/null; then failures=0; else failures=$((failures + 1)); fi
                          if [ "$failures" -ge 30 ] && [ -n "$(other_leader)" ]; then
                            aws autoscaling set-instance-health --instance-id "$machine" --health-status Unhealthy
                          fi
                        done
                      }

                      signal_readiness &
                      send_load &
                      watch_liveness &
                      # The group takes a machine out of the load balancers before it ends it, so a leader must hand over at once.
                      until aws autoscaling describe-auto-scaling-instances --instance-ids "$machine" --output text \
                        --query 'AutoScalingInstances[].LifecycleState' | grep -q ^Terminating; do sleep 10; done
                      systemctl poweroff
                  - path: /etc/systemd/system/pgherd-aws.service
                    owner: root:root
                    permissions: "0644"
                    content: |
                      [Unit]
                      Description=Health, load and end of this machine for AWS (pgherd)

                      [Service]
                      ExecStart=/usr/local/bin/pgherd-aws
                      Restart=always

                      [Install]
                      WantedBy=multi-user.target
                runcmd:
                  - systemctl enable --now pgherd-up pgherd-aws
              - Repository:
                  Fn::Sub:
                    - >-
                      {type: s3, bucket: ${Bucket}, path: /${Cluster}, region: ${AWS::Region},
                      endpoint: s3.${AWS::Region}.${AWS::URLSuffix}, key_type: auto}
                    - Bucket: {"Fn::If": [CreatesBucket, {Ref: Backups}, {Ref: ExistingBucket}]}

  Machines:
    Type: AWS::AutoScaling::AutoScalingGroup
    DependsOn: BetweenMachines
    UpdatePolicy:
      AutoScalingRollingUpdate:
        MaxBatchSize: 1
        MinInstancesInService: {Ref: Size}
        WaitOnResourceSignals: true
        PauseTime: PT1H
        SuspendProcesses: [AlarmNotification, AZRebalance, HealthCheck, ReplaceUnhealthy, ScheduledActions]
    Properties:
      MinSize: {Ref: Size}
      # Fast failover allows nine members.
      MaxSize: "9"
      VPCZoneIdentifier: {Ref: Subnets}
      LaunchTemplate:
        LaunchTemplateId: {Ref: Machine}
        Version: {"Fn::GetAtt": [Machine, LatestVersionNumber]}
      TargetGroupARNs: [{Ref: LeaderTargets}, {Ref: ReplicaTargets}]
      # With ELB, the group would end every machine: each one fails the check of one load balancer.
      HealthCheckType: EC2
      # The time for a shutdown, in which a leader hands over and the machine gives its etcd server up.
      LifecycleHookSpecificationList:
        - LifecycleHookName: shutdown
          LifecycleTransition: autoscaling:EC2_INSTANCE_TERMINATING
          HeartbeatTimeout: 180
          DefaultResult: CONTINUE
      TerminationPolicies: [OldestLaunchTemplate, NewestInstance]
      Tags:
        - {Key: Name, Value: {Ref: Cluster}, PropagateAtLaunch: true}

  # One machine at a time: target tracking could end most etcd servers at once.
  AddReader:
    Type: AWS::AutoScaling::ScalingPolicy
    Properties:
      AutoScalingGroupName: {Ref: Machines}
      AdjustmentType: ChangeInCapacity
      ScalingAdjustment: 1
      Cooldown: "1800"

  RemoveReader:
    Type: AWS::AutoScaling::ScalingPolicy
    Properties:
      AutoScalingGroupName: {Ref: Machines}
      AdjustmentType: ChangeInCapacity
      ScalingAdjustment: -1
      Cooldown: "1800"

  ReadersAreBusy:
    Type: AWS::CloudWatch::Alarm
    Properties:
      Namespace: pgherd
      MetricName: pgherd_read_load
      Dimensions: [{Name: Stack, Value: {Ref: "AWS::StackName"}}]
      Statistic: Average
      Period: 300
      EvaluationPeriods: 2
      ComparisonOperator: GreaterThanThreshold
      Threshold: 0.8
      AlarmActions: [{Ref: AddReader}]

  ReadersAreIdle:
    Type: AWS::CloudWatch::Alarm
    Properties:
      Namespace: pgherd
      MetricName: pgherd_read_load
      Dimensions: [{Name: Stack, Value: {Ref: "AWS::StackName"}}]
      Statistic: Average
      Period: 300
      EvaluationPeriods: 12
      ComparisonOperator: LessThanThreshold
      Threshold: 0.3
      AlarmActions: [{Ref: RemoveReader}]

  LeaderBalancer:
    Type: AWS::ElasticLoadBalancingV2::LoadBalancer
    Properties:
      Type: network
      Scheme: internal
      Subnets: {Ref: Subnets}
      SecurityGroups: [{Ref: BalancerGroup}]
      LoadBalancerAttributes:
        - {Key: load_balancing.cross_zone.enabled, Value: "true"}

  LeaderTargets:
    Type: AWS::ElasticLoadBalancingV2::TargetGroup
    Properties:
      VpcId: {Ref: Vpc}
      Protocol: TCP
      Port: 5432
      HealthCheckProtocol: HTTPS
      HealthCheckPort: "8008"
      HealthCheckPath: /primary
      HealthCheckIntervalSeconds: 5
      HealthCheckTimeoutSeconds: 3
      HealthyThresholdCount: 2
      UnhealthyThresholdCount: 2
      Matcher: {HttpCode: "200"}
      TargetGroupAttributes:
        # Open connections go on until the leader has handed over.
        - {Key: deregistration_delay.timeout_seconds, Value: "30"}

  LeaderListener:
    Type: AWS::ElasticLoadBalancingV2::Listener
    Properties:
      LoadBalancerArn: {Ref: LeaderBalancer}
      Protocol: TCP
      Port: 5432
      DefaultActions: [{Type: forward, TargetGroupArn: {Ref: LeaderTargets}}]

  LeaderName:
    Type: AWS::Route53::RecordSet
    Properties:
      HostedZoneId: {Ref: HostedZone}
      Name: {"Fn::Sub": "${Cluster}.${Domain}"}
      Type: A
      AliasTarget:
        DNSName: {"Fn::GetAtt": [LeaderBalancer, DNSName]}
        HostedZoneId: {"Fn::GetAtt": [LeaderBalancer, CanonicalHostedZoneID]}

  ReplicaBalancer:
    Type: AWS::ElasticLoadBalancingV2::LoadBalancer
    Properties:
      Type: network
      Scheme: internal
      Subnets: {Ref: Subnets}
      SecurityGroups: [{Ref: BalancerGroup}]
      LoadBalancerAttributes:
        - {Key: load_balancing.cross_zone.enabled, Value: "true"}

  ReplicaTargets:
    Type: AWS::ElasticLoadBalancingV2::TargetGroup
    Properties:
      VpcId: {Ref: Vpc}
      Protocol: TCP
      Port: 5432
      HealthCheckProtocol: HTTPS
      HealthCheckPort: "8008"
      HealthCheckPath: /replica
      HealthCheckIntervalSeconds: 5
      HealthCheckTimeoutSeconds: 3
      HealthyThresholdCount: 2
      UnhealthyThresholdCount: 2
      Matcher: {HttpCode: "200"}
      TargetGroupAttributes:
        - {Key: deregistration_delay.timeout_seconds, Value: "0"}

  ReplicaListener:
    Type: AWS::ElasticLoadBalancingV2::Listener
    Properties:
      LoadBalancerArn: {Ref: ReplicaBalancer}
      Protocol: TCP
      Port: 5432
      DefaultActions: [{Type: forward, TargetGroupArn: {Ref: ReplicaTargets}}]

  ReplicaName:
    Type: AWS::Route53::RecordSet
    Properties:
      HostedZoneId: {Ref: HostedZone}
      Name: {"Fn::Sub": "${Cluster}-replicas.${Domain}"}
      Type: A
      AliasTarget:
        DNSName: {"Fn::GetAtt": [ReplicaBalancer, DNSName]}
        HostedZoneId: {"Fn::GetAtt": [ReplicaBalancer, CanonicalHostedZoneID]}

Outputs:
  Leader:
    Description: The host for applications that write
    Value: {Ref: LeaderName}
  Replicas:
    Description: The host for applications that read
    Value: {Ref: ReplicaName}
  Bucket:
    Description: The backups and the fleet's record. It outlives the stack
    Value: {"Fn::If": [CreatesBucket, {Ref: Backups}, {Ref: ExistingBucket}]}
